"""What a node needs from the operating system: supervised processes, a data directory and logging.

The supervisor imports this package before any plugin or event loop. Read it in this order:

    supervisor, launch_commands             start, restart and stop the node and its transports
    children, signals, disk_stalls          child processes, signals, and a node blocked by its disk
    heartbeat, heartbeat_table              liveness reports of each process
    watchdog, cpu_io_activity               find and kill processes that hang
    systemd                                 lets systemd do the same for the supervisor
    forks, package_change_detection         children that share memory; an upgrade under a running node
    datadir, socketdir, writable_temp_dirs  the data directory, and places outside of it
    address_wait, join_credentials          checks before a start
    structured_logging                      logging
    nonblocking_stderr                      log output that never blocks
    build_info, python_build                the installed commit and the interpreter
"""
