// Package gossip provides node discovery and liveness hints on top of hashicorp/memberlist. It
// never changes the membership of the cluster or of a Raft group.
//
// A node is identified by its ID and incarnation, not its address, and publishes a Meta. Packets
// are encrypted with a shared key and labeled with the cluster ID, so different clusters cannot
// exchange state.
//
// Call Start and Join to take part, and Leave and Close to stop. Members and Config.OnEvent report
// the state of peers. See DESIGN.md for the differences from plain memberlist.
package gossip
