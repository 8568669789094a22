"""Commands on their way to the consensus engine."""
