// Package core is the client that kvd's front ends and commands use. The public package
// [github.com/kvd-io/kvd/client] wraps a part of it, and states the full contract of each call that it has.
//
// [Dial] assembles a [Client] from two parts. Its backend owns the connections: sessions with a cluster
// (dial.go), or an origin and the host's local cache (direct.go). Its [object.Namespace] reads and writes
// through them. A method of the Client merges its options, puts the prefix of the Client's URL before its keys,
// and calls the Namespace. A view, such as a result of [Client.At], is a copy of the Client with another
// Namespace and the same backend.
//
// To follow a read or a save, start at [Client.Get] or [Client.Create], and go on to the overview of package
// [object]. client/DESIGN.md lists all layers.
package core
