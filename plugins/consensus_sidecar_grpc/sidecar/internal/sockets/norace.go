//go:build !race

package sockets

func syncForRaceDetector() {}
