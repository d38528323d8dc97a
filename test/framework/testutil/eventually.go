package testutil

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/base/backoff"
)

// WaitTimeout bounds a wait for something that must happen. It only detects hangs, so it is long
// enough for a heavily loaded machine.
const WaitTimeout = time.Minute

// Eventually polls cond until it returns true and fails the test after WaitTimeout. Unlike
// testify's Eventually, it calls cond on the test's goroutine, so cond may use require.
func Eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	deadline := time.Now().Add(WaitTimeout)
	delay := backoff.Backoff{Min: time.Millisecond, Max: 20 * time.Millisecond}
	for !cond() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting for: %s", WaitTimeout, what)
		}
		time.Sleep(delay.Next())
	}
}
