package placement

import "testing"

// clusters returns the number of random clusters to test, which is lower under -short.
func clusters(n int) int {
	if testing.Short() {
		return n / 10
	}
	return n
}
