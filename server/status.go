package server

// CheckReady returns nil if the node serves requests, and otherwise the reason. It agrees with the
// gRPC health service and does not depend on other nodes.
func (n *Node) CheckReady() error { return n.life.CheckHealth() }
