"""`python -m raftkv_server.cli`: the command line under this interpreter, wherever its scripts are installed."""

import sys

from raftkv_server.cli import main

sys.exit(main())
