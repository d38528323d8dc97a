package machine

import (
	"errors"
	"syscall"
)

// IsShortage reports whether err means that the process or its host has run out of file
// descriptors, mappings or memory.
func IsShortage(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) || errors.Is(err, syscall.ENOMEM)
}

// ShortageRemedy is the advice for an error that satisfies [IsShortage].
const ShortageRemedy = "kvd has run out of open files or memory, so raise its ulimit -n or free some memory"
