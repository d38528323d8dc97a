// Package rdmacheck tests what kvd assumes of an RDMA device, for "kvctl bench --hosts".
//
// The assumptions, which docs/reference/assumptions.md lists, matter only in the instant in which a
// control record changes. A cluster changes one a few times per election, so checking the values of
// gets would hardly ever expose a device that breaks them. This package reads memory that changes
// millions of times per second instead. It registers that memory and posts its READs through the
// same rdma.Provider as nodes and clients do.
//
// Three processes take part:
//
//   - The client ([Run]) connects to the server's TCP port, and posts the READs.
//   - The server ([Serve]) starts a target for each connection, and hands it the socket.
//   - The target ([RunTarget]) stands in for a node. It registers a control region and a data region,
//     and keeps incrementing a counter in each: first in the control region, then in the data region.
//
// Like a linearizable get, each batch of the client reads the data region and then the control region.
//
//  1. Fence: if the second READ has the fence flag, its counter must not be lower than the first
//     READ's. For example, reading 7 from the data region and then 6 from the control region is an
//     inversion. Half of the batches omit the flag. If they show no inversion either, the device had
//     nothing to put in order, and the assumption was not exercised.
//  2. Whole words: every word of a 64-byte READ must be one that the target has stored (counter.go).
//  3. Crash: the target kills itself with SIGKILL. The client waits only as long as a node that
//     restarts in a new PID namespace: until the target's file lock is free, and then for
//     [RestartDelay]. All READs must then fail, even if the target has not finished exiting.
//
// A violation proves that the device is unsuitable. The absence of violations is only evidence.
// For example, the target has one connection, whereas a node may have thousands for the kernel to
// close. The trials also leave out a working card if it cannot be reached, if its host has more
// than eight ports, or if the other host has fewer ports.
//
// The servers start before the benchmark's nodes, and hold all of their ports. No node starts unless
// each server has answered at its node's address, which might otherwise lead to a running cluster.
// They listen on every interface, because a cloud host's address is often translated. A device that
// is not in use does not prevent passing, because most hosts have a port without a cable.
//
// # Rejected alternatives
//
// With the counters in the nodes, every node would have code that burns a core. A separate program
// that calls libibverbs would pass even if kvd forgot the fence flag. Killing a real node would not
// test the third assumption, because the SDK avoids a node that it finds dead. Reconsider the design
// if a device violates an assumption only under a load that this check lacks, such as many queue pairs.
package rdmacheck
