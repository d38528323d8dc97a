// Package agent serves the Go SDK to the Python package over a Unix socket. It requires Linux. See
// docs/design/clients.md for the design.
//
// Python clients with equal settings share one SDK client, but must inherit nothing outdated from
// it. For each new Python client, the agent therefore checks that the same namespace still serves
// the URL, and disregards its cached metadata. A loader's workers, and the file systems that fsspec
// reuses, skip this step. Each connection has its own credentials. The socket is in a private
// directory, and each end checks the other's user.
//
// # Protocol
//
// The protocol's other half is python/src/kvd/_agent/connection.py. Both sides ship in one wheel, but a
// running program may start an agent after its package has been replaced. The protocol is therefore
// versioned: the package states its version first, and the agent accepts those in compat.Agent.
//
// A connection carries one request at a time, starting with opHello, or with opAttach if it serves
// get_or_compute (see computed.go).
// Closing the connection cancels the request, aborts any open writer and releases any lock. A file that
// is open for reading, or a segment, belongs to a Python client and stays open until that client's last
// connection closes. Integers are in native byte order.
//
//	request:  op u8 | consistency u8 | slot u16 | n u32 | timeout i64 | revision length u32 |
//	          n field lengths, u32 each | revision | n fields
//	response: body length u32 | trailer length u32 | body | trailer
//
// The first field holds the operation's arguments as JSON, and the others hold keys and values. The
// trailer is JSON as well. Both are empty for a successful get, which keeps JSON off the fast path.
//
// The timeout is in nanoseconds. Zero selects that of the client, which alone may pause during an outage
// of the origin. The revision is a reference (see reference.go), or empty to read live.
//
// A response of unlimited length, such as a listing, consists of several parts in the format above.
// All but the last have "more" in their trailer. Any part may be preceded by interim responses, which
// have "interim" in their trailer and carry only log records, or the cause of an outage.
//
// Values are returned in shared memory, and files and large puts are passed in it too. A connection has
// several buffers, each in a numbered slot. The agent uses a buffer only while it executes a request
// that names the buffer's slot, except that a lock keeps one for its deadline. Tensors are in shared
// memory that Python creates instead; see segment.go.
package agent
