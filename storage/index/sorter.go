package index

import (
	"bufio"
	"container/heap"
	"context"
	"io"
	"iter"
	"slices"
	"strings"
)

const (
	// entryMemory is the size of an Entry without the bytes of its strings.
	entryMemory = 48
	// mergeWidth is the number of runs that are merged at once, and mergeReadAhead the number of
	// leaves of each that are in memory.
	mergeWidth     = 256
	mergeReadAhead = 8
)

// Scratch is an initially empty file that is written sequentially.
type Scratch interface {
	io.Writer
	io.ReaderAt
}

// Sorter builds an index from entries in any order with an external merge sort. Of several entries
// with one key, it keeps one. It is not safe for concurrent use.
type Sorter struct {
	scratch Scratch
	base    string
	written int64
	limit   int

	pending []Entry
	memory  int                 // used by pending
	runs    []*io.SectionReader // each is an index
}

// NewSorter returns a Sorter that holds about limit bytes of entries in memory. It needs twice the
// size of the index in scratch, and as much again for every factor of 256 by which the entries
// exceed 256 times the limit. Keys are relative to the URL base.
func NewSorter(scratch Scratch, base string, limit int) *Sorter {
	return &Sorter{scratch: scratch, base: base, limit: limit}
}

// Add adds an entry. It or Finish returns [ErrInvalidEntry] if the format cannot hold an earlier one.
func (s *Sorter) Add(e Entry) error {
	s.pending = append(s.pending, e)
	s.memory += entryMemory + len(e.Key) + len(e.Version)
	if s.memory < s.limit {
		return nil
	}
	return s.spill()
}

func (s *Sorter) spill() error {
	slices.SortFunc(s.pending, func(a, b Entry) int { return strings.Compare(a.Key, b.Key) })
	err := s.writeRun(func(yield func(Entry, error) bool) {
		for _, e := range s.pending {
			if !yield(e, nil) {
				return
			}
		}
	})
	s.pending = s.pending[:0]
	s.memory = 0
	return err
}

func (s *Sorter) writeRun(sorted iter.Seq2[Entry, error]) error {
	buffered := bufio.NewWriterSize(s.scratch, 256<<10)
	w := NewWriter(buffered, s.base)
	for e, err := range sorted {
		if err != nil {
			return err
		}
		if e.Key == w.last {
			continue
		}
		if err := w.Add(e); err != nil {
			return err
		}
	}
	if err := w.Close(); err != nil {
		return err
	}
	s.runs = append(s.runs, io.NewSectionReader(s.scratch, s.written, w.Size()))
	s.written += w.Size()
	return buffered.Flush()
}

// Finish returns the part of the scratch file that holds the index. The Sorter must not be used
// afterward.
func (s *Sorter) Finish(ctx context.Context) (*io.SectionReader, error) {
	if err := s.spill(); err != nil {
		return nil, err
	}
	s.pending = nil
	for len(s.runs) > 1 {
		inputs := s.runs[:min(len(s.runs), mergeWidth)]
		s.runs = s.runs[len(inputs):]
		if err := s.writeRun(merge(ctx, inputs)); err != nil {
			return nil, err
		}
	}
	return s.runs[0], nil
}

// merge yields the entries of all runs in key order.
func merge(ctx context.Context, runs []*io.SectionReader) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		// Each input starts at the zero Entry, which sorts first and is not yielded.
		var inputs mergeHeap
		for _, run := range runs {
			r := NewReader(Section(run), nil)
			r.readAhead = mergeReadAhead
			next, stop := iter.Pull2(r.scan(ctx, "", maxKey))
			defer stop()
			inputs = append(inputs, &mergeInput{next: next})
		}
		for len(inputs) > 0 {
			least := inputs[0]
			if least.entry.Key != "" && !yield(least.entry, nil) {
				return
			}
			e, err, ok := least.next()
			switch {
			case err != nil:
				yield(Entry{}, err)
				return
			case ok:
				least.entry = e
				heap.Fix(&inputs, 0)
			default:
				heap.Pop(&inputs)
			}
		}
	}
}

type mergeInput struct {
	entry Entry
	next  func() (Entry, error, bool)
}

type mergeHeap []*mergeInput

func (h mergeHeap) Len() int           { return len(h) }
func (h mergeHeap) Less(i, j int) bool { return h[i].entry.Key < h[j].entry.Key }
func (h mergeHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *mergeHeap) Push(x any)        { *h = append(*h, x.(*mergeInput)) }
func (h *mergeHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
