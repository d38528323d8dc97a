package core

import (
	"errors"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// In a namespace that evicts, each result that a get returns to its caller counts once, however many
// attempts the lower layers have made. A value is a hit. An absent key is a miss, and so is a value that
// vanishes while a Reader reads it. Any other error counts as neither. For example, a value that does not fit
// in the destination is counted only when the caller gets it again with a larger one.

// A getTally collects the outcomes of the gets of one call.
type getTally struct{ hits, misses uint64 }

func (t *getTally) add(err error) {
	switch {
	case err == nil:
		t.hits++
	case errors.Is(err, kvd.ErrNotFound), errors.Is(err, kvd.ErrChanged):
		t.misses++
	}
}

// countsGets reports whether a read with the given options counts as a hit or a miss.
func (c *Client) countsGets(opts []ReadOption) bool {
	return c.Evicts() && !slices.ContainsFunc(opts, func(o ReadOption) bool { return o.uncounted })
}

// countGet counts a get that has ended with err, which may be nil.
func (c *Client) countGet(err error, opts []ReadOption) {
	if c.countsGets(opts) {
		var tally getTally
		tally.add(err)
		c.noteGets(tally)
	}
}

// countGets counts each result of a batch, and returns the results.
func (c *Client) countGets(results []kvd.Result, opts []ReadOption) []kvd.Result {
	if c.countsGets(opts) {
		var tally getTally
		for i := range results {
			tally.add(results[i].Err)
		}
		c.noteGets(tally)
	}
	return results
}

// CountGets counts gets that the caller has answered itself. For example, it may have treated them as misses because
// the cluster was down.
func (c *Client) CountGets(hits, misses uint64) {
	if c.Evicts() {
		c.noteGets(getTally{hits: hits, misses: misses})
	}
}

func (c *Client) noteGets(tally getTally) {
	if layers, err := c.backend.layers(); err == nil { // only a cluster has namespaces that evict
		layers.Cluster.NoteGets(tally.hits, tally.misses)
	}
}
