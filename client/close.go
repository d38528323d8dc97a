package client

import (
	"context"
	"runtime"
)

// Shutdown is like [Client.Close], but stops waiting for uploads once ctx is done, and then returns
// an error that matches the context's. A program that handles SIGINT itself should pass the context
// that the signal cancels, so that Ctrl-C ends the wait. The Client is closed in any case.
func (c *Client) Shutdown(ctx context.Context) error {
	if c.release != nil {
		defer c.release()
	}
	if isPanicking() {
		return c.core.Close()
	}
	return c.core.Shutdown(ctx)
}

// isPanicking reports whether the caller is part of a deferred call that a panic runs. The built-in
// function recover could tell only by ending the panic.
func isPanicking() bool {
	var callers [32]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	for {
		frame, more := frames.Next()
		if frame.Function == "runtime.gopanic" {
			return true
		}
		if !more {
			return false
		}
	}
}
