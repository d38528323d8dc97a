package syncutil

import (
	"errors"
	"fmt"
	"runtime/debug"
)

// PanicError is a panic that Catch has recovered from.
type PanicError struct {
	Value any
	Stack string // of the goroutine that panicked
}

func (e *PanicError) Error() string {
	return fmt.Sprintf("internal error: %v; report it with the stack in the node's log", e.Value)
}

// Catch returns the result of f, or a *PanicError if f panics. It confines a bug to one request, so
// it must not be used around changes to replicated state.
func Catch(f func() error) (err error) {
	defer func() {
		switch value := recover().(type) {
		case nil:
		case *PanicError: // passed on from another goroutine
			err = value
		default:
			err = &PanicError{Value: value, Stack: string(debug.Stack())}
		}
	}()
	return f()
}

// PanicStack returns the stack of the panic that caused err, or "" if none did.
func PanicStack(err error) string {
	if p, ok := errors.AsType[*PanicError](err); ok {
		return p.Stack
	}
	return ""
}
