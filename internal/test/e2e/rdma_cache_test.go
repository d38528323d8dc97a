//go:build rdmaguest

package e2e

import "testing"

// TestRDMACache reads a cache namespace over verbs: cold, from memory, and after losing a node.
func TestRDMACache(t *testing.T) {
	c := newCachedDir(t, rdmaConfig(t))
	c.killOwner(t, c.readOneSided(t, overVerbs))
}
