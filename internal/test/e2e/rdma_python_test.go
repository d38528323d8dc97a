//go:build rdmaguest

package e2e

import (
	"strings"
	"testing"
)

// TestRDMAPython reads through the Python package and its agent over verbs. Run it with
// make python-rdma, which copies Python into the guest.
func TestRDMAPython(t *testing.T) {
	c := rdmaNodes(t)
	t.Log(runTool(t, "env", "PYTHONPATH=/python", "KVD_ENDPOINTS="+strings.Join(c.Endpoints(), ","),
		"python3", "testdata/read_over_verbs.py"))
}
