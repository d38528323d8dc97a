// Package shared groups the small packages that all components of a node share. They import no
// component.
//
//   - Package lifecycle tracks whether the node is starting, serving or stopping, and runs its
//     goroutines.
//   - Package rpcerr builds and classifies the status errors that clients act on.
//   - Package proposal submits a command to a Raft group, and converts the outcome to such an
//     error.
//   - Package traffic counts the bytes that clients read and write.
package shared
