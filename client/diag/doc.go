// Package diag shows where kvd stores a key and how a client reaches each node.
//
// It serves tools such as kvctl explain and kvctl doctor. Programs that only read and write data do
// not need it.
//
// This package is not public: it may change in any release.
package diag
