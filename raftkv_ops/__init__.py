"""The commands that set up whole clusters. They know particular plugins, so this package lies above them."""
