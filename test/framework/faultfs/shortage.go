package faultfs

import (
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// A Shortage is an errorfs.Injector that fails a run of consecutive operations with an error that
// says nothing about the files.
type Shortage struct {
	err           error
	first, length int64
	seen          atomic.Int64
	ended         atomic.Bool
}

// Shortages yields one Shortage that begins at the first operation, one that begins at the second,
// and so on, until the loop's body no longer gets that far. The seed chooses errors and lengths.
func Shortages(seed uint64) iter.Seq[*Shortage] {
	unknown := errors.New("an error that nobody has seen before")
	causes := []error{syscall.EMFILE, syscall.ENOMEM, syscall.ESTALE, unknown}
	lengths := []int64{1, 1, 3, math.MaxInt32}
	return func(yield func(*Shortage) bool) {
		rng := rand.New(rand.NewPCG(seed, 0))
		for first := int64(1); ; first++ {
			s := &Shortage{err: causes[rng.IntN(len(causes))], first: first, length: lengths[rng.IntN(len(lengths))]}
			if !yield(s) || s.seen.Load() < first {
				return
			}
		}
	}
}

// MaybeError implements errorfs.Injector.
func (s *Shortage) MaybeError(op errorfs.Op) error {
	if s.ended.Load() {
		return nil
	}
	if n := s.seen.Add(1); n < s.first || n >= s.first+s.length {
		return nil
	}
	return &fs.PathError{Op: "access", Path: op.Path, Err: s.err}
}

// End lets all further operations succeed.
func (s *Shortage) End() { s.ended.Store(true) }

func (s *Shortage) String() string {
	return fmt.Sprintf("%q for %d operations from number %d", s.err, s.length, s.first)
}
