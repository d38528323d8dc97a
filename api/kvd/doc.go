// Package kvd defines the configuration, values and errors of the Go SDK, which all of its layers share.
// Programs need not import it, because [github.com/kvd-io/kvd/client] has the same names. "Client" refers to
// that package's.
//
// This package is public: it is part of the Go SDK.
package kvd
