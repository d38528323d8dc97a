// Package kvdv1 defines kvd's gRPC API and the format of its Raft log entries.
//
// The generated code is checked in. Run "go generate ./api/kvd/v1" after editing a .proto file.
//
// This package is not public: it may change in any release.
package kvdv1

//go:generate go -C ../../.. run ./internal/tools/genproto
