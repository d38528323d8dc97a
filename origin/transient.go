package origin

import (
	"errors"
	"fmt"
	"sync/atomic"
)

// Programs take most errors for the absence of a file: Python's os.walk skips a directory that it cannot
// list, and os.path.exists returns false. A fault that will pass must therefore make calls wait, which only
// ErrUnavailable does. A mistake in the configuration must make them fail, or they would wait forever.
//
// Some answers can be either. Credentials are rejected because they are mistyped, or because they have
// expired and are about to be replaced. A directory is missing because it is misspelled, or because its file
// system is being mounted again. Only the past tells these apart: a configuration that has worked is not a
// mistake. A driver marks such answers with MaybeTransient, and a Classifier decides.

type maybeTransient struct{ error }

func (e maybeTransient) Unwrap() error { return e.error }

// MaybeTransient marks an [ErrDenied] or [ErrMisconfigured] that can end by itself. It must concern all
// requests, because a caller would wait forever for a key or an operation that alone is refused. The request
// must have had no effect.
func MaybeTransient(err error) error { return maybeTransient{err} }

type badCredentials struct{ error }

func (e badCredentials) Unwrap() error      { return e.error }
func (badCredentials) Is(target error) bool { return target == ErrCredentials }

// BadCredentials is like [MaybeTransient], and also makes the error match [ErrCredentials].
func BadCredentials(err error) error { return MaybeTransient(badCredentials{err}) }

// A vanishedDir is the ErrTransient of a directory that has worked, and is now missing or empty.
type vanishedDir struct{ error }

func (e vanishedDir) Unwrap() error { return e.error }

// isMissingDir reports whether err says that an origin's directory is missing or empty.
func isMissingDir(err error) bool {
	_, vanished := errors.AsType[vanishedDir](err)
	return vanished || errors.Is(err, ErrNoDir) || errors.Is(err, ErrEmptyDir)
}

// A Classifier remembers whether a configuration has worked since the process began. It is safe for
// concurrent use, and its zero value has seen no request.
type Classifier struct {
	worked atomic.Bool
}

// HasWorked reports whether the origin, or another one in its store, is known to have served a request.
func (o *Origin) HasWorked() bool {
	return o.monitor.answered.Load() || (o.classifier != nil && o.classifier.worked.Load())
}

// An outageError is an ErrUnavailable of an origin that has worked.
type outageError struct{ error }

func (e outageError) Unwrap() error      { return e.error }
func (outageError) Is(target error) bool { return target == ErrOutage }

// AssumeWorked records that the configuration has worked, although c has not seen that.
func (c *Classifier) AssumeWorked() { c.worked.Store(true) }

// Classify takes the outcome of a request, which may be nil. It returns [ErrTransient] for an error that
// is marked with [MaybeTransient] if an earlier request was served, and otherwise returns err.
func (c *Classifier) Classify(err error) error {
	if !IsFault(err) {
		c.worked.Store(true)
		return err
	}
	if _, marked := errors.AsType[maybeTransient](err); !marked {
		return err
	}
	if !c.worked.Load() {
		return err
	}
	transient := Answered(fmt.Errorf("%w: it worked before, but now reports %v", ErrTransient, err))
	switch {
	case errors.Is(err, ErrCredentials):
		return badCredentials{transient}
	case isMissingDir(err):
		return vanishedDir{transient}
	}
	return transient
}
