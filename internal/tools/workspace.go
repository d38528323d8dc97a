//go:build tools

// Package tools keeps a requirement in go.mod that "go mod tidy" would otherwise remove.
package tools

// Pebble indirectly requires a version of genproto that still contains the packages which gRPC imports from
// the module genproto/googleapis/rpc. A workspace would find them in both, and so could not build the SDK.
// An exclude directive would avoid that too, but "go install" refuses a module that has one.
import _ "google.golang.org/genproto/protobuf/field_mask"
