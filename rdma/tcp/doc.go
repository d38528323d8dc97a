// Package tcp is the transport for hosts without an RDMA device. The server executes READs and
// index lookups in software, using a pipelined binary protocol over one TCP connection with
// optional TLS. A successful READ also proves that the server was alive after the READ was posted.
//
// See DESIGN.md for the wire format and for how callers share a socket.
//
// This package is not public: it may change in any release.
package tcp
