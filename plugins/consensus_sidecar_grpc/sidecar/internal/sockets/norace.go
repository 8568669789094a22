//go:build !race

package sockets

func order() {}
