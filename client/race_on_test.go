//go:build race

package client

const raceEnabled = true // the race detector makes sync.Pool drop items at random
