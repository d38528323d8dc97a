package core

import "github.com/kvd-io/kvd/internal/api/kvd"

// A node does not know from which session a write comes, so each client reports the bytes that it has written.

// noteWritten counts bytes of values that the Client has written.
func (c *Client) noteWritten(bytes int) {
	if layers, err := c.backend.layers(); err == nil && bytes > 0 { // a direct writer has no node to tell
		layers.Cluster.NoteWritten(uint64(bytes))
	}
}

// countPuts counts the entries that were stored, and returns their results.
func (c *Client) countPuts(entries []kvd.Entry, results []kvd.WriteResult) []kvd.WriteResult {
	bytes := 0
	for i, result := range results {
		if result.Err == nil {
			bytes += len(entries[i].Value)
		}
	}
	c.noteWritten(bytes)
	return results
}

// countWrites makes a new Writer count the bytes that it takes. It returns its arguments.
func (c *Client) countWrites(w *Writer, err error) (*Writer, error) {
	if err == nil {
		w.OnWrite(c.noteWritten)
	}
	return w, err
}
