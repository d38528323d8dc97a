//go:build chaos

package object_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// TestControl checks that the tests of trees notice a transfer that ignores the order of its files.
func TestControl(t *testing.T) {
	defer chaos.Break(chaos.CopyAllAtOnce)()
	withTrees(t, func(w *treeFixture) {
		w.moveCheckpoints(8)
		require.NotEmpty(w, w.violations)
		w.violations = nil
	})
}
