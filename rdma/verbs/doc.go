// Package verbs is the transport for InfiniBand, RoCE and iWARP devices. It uses libibverbs, which
// is loaded at run time. READs bypass the target's CPU.
//
// A rail is one port of one device. A connection has one queue pair for each matched pair of client
// and server rails. See DESIGN.md for connection setup, failover and access control.
//
// This package is not public: it may change in any release.
package verbs
