package main

import (
	"net"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/internal/ownuser"
	"github.com/kvd-io/kvd/server"
)

// A node gives every client that it admits all of the cluster's values, and reaches its stores for them with the
// credentials and file permissions of the user who runs it. Unless it authenticates its clients or has
// --insecure, it is therefore private: it admits only that user and root, and only from its own host.
//
// The gRPC and HTTP ports ask the kernel who has connected. The TCP transport and gossip need no such
// check, because they accept only secrets that a node hands out over gRPC.

const privateRemedy = "create credentials with kvctl cert node and start the node with --credentials, " +
	"or admit everyone with --insecure"

// isPrivate reports whether the node admits only its own user.
func (s *startSettings) isPrivate() bool { return !s.authenticates() && !s.insecure }

// authenticates reports whether every client needs a token or a certificate.
func (s *startSettings) authenticates() bool {
	return s.Auth.Mode == server.AuthTokens || s.TLS.RequiresClientCerts()
}

// checkLoopback returns an error if other hosts could reach one of the node's ports. Whoever chooses such an
// address expects them to be admitted. The exception is kvd dev --hosts, which needs the addresses of a device.
func (s *startSettings) checkLoopback() error {
	if s.ownHost {
		return nil
	}
	for _, l := range []struct{ flag, address string }{
		{"--listen", s.ListenAddr},
		{"--tcp-listen", s.tcpListen},
		{"--gossip-listen", s.Gossip.Listen},
		{"--http-listen", s.httpListen},
	} {
		if l.address == "" {
			continue
		}
		resolved, err := net.ResolveTCPAddr("tcp", l.address)
		if err != nil {
			return cliflags.Usagef("%s %s: %w", l.flag, l.address, err)
		}
		if !resolved.IP.IsLoopback() {
			return cliflags.Usagef("%s %s: the node has no authentication, so anyone on the network could "+
				"use its values and its object stores; %s", l.flag, l.address, privateRemedy)
		}
	}
	return nil
}

// listenForOwnUser opens a port of a private node.
func listenForOwnUser(network, address string) (net.Listener, error) {
	const refusal = "this node belongs to another user and admits nobody else; " +
		"use a cluster of your own, or ask its owner to start it with --credentials and give you a token"
	return ownuser.Listen(network, address, refusal)
}
