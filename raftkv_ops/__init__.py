"""Commands that set up whole clusters. They depend on specific plugins, so this package is layered above them."""
