package sim

import (
	"fmt"

	"github.com/kvd-io/kvd/jepsen/history"
)

const (
	// batchInlineBytes is the inline limit of a run with Options.Batches. It makes a page of a prefix
	// delete end after two keys.
	batchInlineBytes = 64
	directoryKeys    = 8
	// directoryOps is the number of operations after which a directory is replaced. Writes with an
	// unknown outcome accumulate in a directory, and loosen the check of its counts.
	directoryOps = 12
)

func directoryName(n int) string { return fmt.Sprintf("batches/directory-%03d/", n) }

func directoryKey(directory string, n int) string { return fmt.Sprint(directory, "key-", n) }

// batchOperation returns a random operation on the current directory.
func (s *sim) batchOperation() *history.Op {
	directory := directoryName(s.batchOps / directoryOps)
	s.batchOps++
	switch r := s.rnd.IntN(100); {
	case r < 25:
		return &history.Op{Kind: history.Get, Key: directoryKey(directory, s.rnd.IntN(directoryKeys))}
	case r < 45:
		return &history.Op{Kind: history.DeletePrefix, Key: directory}
	}
	op := &history.Op{Kind: history.Batch}
	kind, _ := pick(s, []history.Kind{history.Put, history.Put, history.Add, history.Add, history.Del})
	for range 2 + s.rnd.IntN(directoryKeys) {
		w := &history.Op{Kind: kind, Key: directoryKey(directory, s.rnd.IntN(directoryKeys))}
		if kind.Stores() {
			s.values++
			w.Value = s.values
			w.Size, _ = pick(s, s.opt.sizes)
		}
		op.Writes = append(op.Writes, w)
	}
	return op
}

// readDirectories reads every key of every directory from the recovered cluster.
func (s *sim) readDirectories() {
	for n := range s.batchOps/directoryOps + 1 {
		for i := range directoryKeys {
			s.complete(history.Get, directoryKey(directoryName(n), i))
		}
	}
}
