// Package worker runs kvd clients in a child process, so that they can have their own network
// namespace. The parent sends operations over a pipe and receives their results and timestamps.
// Start is the parent's entry point and Serve is the child's.
//
// This package is not public: it may change in any release.
package worker
