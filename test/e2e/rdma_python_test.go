//go:build rdmaguest

package e2e

import (
	"slices"
	"testing"
)

// TestRDMAPython reads through the Python package and its agent over verbs. Run it with
// make python-rdma, which copies Python into the guest.
func TestRDMAPython(t *testing.T) {
	c := rdmaNodes(t)
	t.Log(c.readFromPython(t))
}

// readFromPython runs the test's script with additional environment variables, and returns its output.
func (c *cluster) readFromPython(t testing.TB, env ...string) string {
	program := []string{"PYTHONPATH=/python", "python3", "testdata/read_over_verbs.py"}
	return runTool(t, "env", slices.Concat(c.env(), env, program)...)
}
