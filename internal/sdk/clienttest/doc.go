// Package clienttest provides a fake cluster for testing the client's packages. Its nodes have real
// gRPC servers and real memory layouts, but the test controls leadership, memory and the network.
package clienttest
