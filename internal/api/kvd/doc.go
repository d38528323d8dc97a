// Package kvd defines the configuration, values and errors that the layers of the Go SDK share with kvd's own
// programs. "Client" refers to that of package core.
//
// This package is not public. Package client defines what users see, and documents whatever has no comment
// here. A type that is the internal form of one there has the same fields, so that Go converts between them.
package kvd
