package testutil

import (
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// Slow skips the test under -short. "make check-full" runs the skipped tests.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("slow test: run without -short")
	}
}

// Brief reports whether a test should make few repetitions: under -short, and under the race detector, which
// slows each of them several times and learns little from the later ones.
func Brief() bool { return testing.Short() || Race }

// Seed returns the seed for a randomized test: $KVD_SEED if it is set, a fixed value under -short,
// and a random value otherwise. The seed is logged so that a failure can be replayed.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed := uint64(1)
	if s := os.Getenv("KVD_SEED"); s != "" {
		var err error
		if seed, err = strconv.ParseUint(s, 10, 64); err != nil {
			t.Fatalf("invalid KVD_SEED: %v", err)
		}
	} else if !testing.Short() {
		seed = uint64(rand.Uint32())
	}
	t.Logf("replay with KVD_SEED=%d", seed)
	return seed
}

// FullSize reports whether a test of a limit should run at the size that docs/reference/limits.md states,
// instead of with narrowed limits. "make test-limits" requests that for the tests named TestLimits*.
func FullSize() bool { return os.Getenv("KVD_FULL_SIZE") != "" }
