// Package sdk tests the Go SDK's data calls against a model, on real nodes in the test's process.
//
// Each episode creates a namespace and runs a seeded sequence of operations on it, one at a time,
// through clients with different transports. The model (model_test.go) says which results a call
// may have. A failure prints the seed and the episode's history.
//
// To cover another call, write a method of world that makes it and checks its result, and add that
// to operations in sdk_test.go. To cover another kind of namespace, add it to kinds.
//
// The calls go through package client, except those that only package core has (core_test.go).
// Concurrency and faults are left to the simulator and to Jepsen.
//
// costs_test.go is separate from the model. It limits the work that the main calls cause.
package sdk
