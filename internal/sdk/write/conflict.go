package write

import (
	"errors"
	"fmt"
)

// ErrConflict matches every ConflictError.
var ErrConflict = errors.New("conflict")

// ConflictError describes a write rejected because of the key's current state.
type ConflictError struct {
	Current uint64 // current version, or zero if the key does not exist
	// Immutable is set if the write was unconditional but the namespace is immutable.
	Immutable bool
	// Source is set if the key is the source of a copy or rename.
	Source bool
}

// Error implements the error interface.
func (e *ConflictError) Error() string {
	switch {
	case e.Current == 0:
		return "conflict: the key is absent"
	case e.Source:
		return fmt.Sprintf("conflict: the source has version %d", e.Current)
	case e.Immutable:
		return fmt.Sprintf("conflict: the namespace is immutable and the key has a different value (version %d)",
			e.Current)
	}
	return fmt.Sprintf("conflict: the key has version %d", e.Current)
}

// Is reports whether target is [ErrConflict].
func (e *ConflictError) Is(target error) bool { return target == ErrConflict }
