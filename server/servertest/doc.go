// Package servertest runs clusters of whole nodes in the process of a test, usually in virtual time.
//
// A package that starts clusters calls [Main] from its TestMain. Its tests are in an external test
// package, because servertest imports both the server and the SDK:
//
//	func TestMain(m *testing.M) { servertest.Main(m) }
//
//	func TestValueOutlivesItsLeader(t *testing.T) {
//		servertest.Virtual(t, func(t *testing.T) {
//			c := servertest.Start(t, 3, 1) // three nodes, one shard
//			c.RequireWritable()
//			c.StopNode(c.LeaderOf(1))
//			c.RequireReadable()
//		})
//	}
//
// # Clusters
//
// [Virtual] runs a test on a simulated clock and an in-memory network, so that an election or a day's
// timeout costs only the work that the nodes do meanwhile. Outside it, the same clusters use real time
// and loopback sockets.
//
// [Start] returns a [Cluster], whose methods stop, start and add nodes, find and move leaders, and make
// RPCs. Each [Node] exposes its components, for the tests that must look inside or inject a failure.
//
// # Fixtures
//
// A fixture is a cluster with namespaces, origins and SDK clients. Each has a function, such as
// [WithCache], that runs a test with it in virtual time.
//
//   - [LargeValueFixture] is a key-value store whose values have many chunks.
//   - [CacheFixture] caches a directory.
//   - [HostsFixture] is a CacheFixture whose hosts are connected by simulated NICs.
//   - [WritableFixture] adds tokens, and a namespace that writes back to the directory.
//   - [URLFixture] adds directories that clients open by URL, with various grants.
//   - [BucketFixture] keeps its state in a bucket, and cleans up after jobs.
//
// # Faults
//
// [FaultyDriver] delays or fails an origin's requests, [FakeDisk] fills a disk, and [SkewedClock] sets a
// node's clock wrong. [WatchedDialer] and [LaggingConn] disturb connections.
//
// Helpers that return no error fail the test instead. A helper that only one package needs belongs in
// that package.
//
// This package is not public. Tests of programs that use kvd have package kvdtest.
package servertest
