package core

import "context"

// The public packages reach each other through these variables, so that none has to export a function that
// names an internal type. Each is set during initialization, and never changes.
var (
	// DialLocal returns a Client of a URL without a cluster, and a function to call after closing it. It is nil
	// unless the program imports package client/local, which links the libraries of the cloud providers.
	DialLocal func(context.Context, Config) (c *Client, release func(), err error)
	// Unwrap returns the Client inside a *client.Client. Package client sets it.
	Unwrap func(any) *Client
)
