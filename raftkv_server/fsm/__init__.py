"""The replicated state machine: turns commands into outcomes, without using clock, network or configuration."""
