"""RaftKV's console for the browser: `plugin` registers the files in `static/` with the HTTP transport."""
