"""Parts that the benchmarks share: servers, load, meters and reports. None is a program."""
