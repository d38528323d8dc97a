package main

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/internal/ports"
)

const etcdMembers = 3

// startEtcd starts the baseline for durable, replicated puts. Clients connect only to the leader to
// avoid a forwarding hop.
func startEtcd(ctx context.Context, d *deployment) error {
	binary, err := installServer(ctx, "etcd-bin.sh")
	if err != nil {
		return err
	}
	d.description = fmt.Sprintf("%s, %d members", versionOf(binary, "--version"), etcdMembers)
	freePorts, err := ports.Take("127.0.0.1", 2*etcdMembers)
	if err != nil {
		return err
	}
	clientPorts := freePorts[:etcdMembers]
	peerPorts := freePorts[etcdMembers:]
	var members []string
	for i, p := range peerPorts {
		members = append(members, fmt.Sprintf("m%d=http://%s", i+1, loopback(p)))
	}
	var endpoints []string
	for i := range etcdMembers {
		name := fmt.Sprintf("m%d", i+1)
		client := "http://" + loopback(clientPorts[i])
		peer := "http://" + loopback(peerPorts[i])
		endpoints = append(endpoints, client)
		err := d.launch("etcd-"+name, binary,
			"--name", name, "--data-dir", filepath.Join(d.dir, name),
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "new",
			"--initial-cluster-token", "kvd-bench", "--quota-backend-bytes", "8589934592", "--log-level", "error")
		if err != nil {
			return err
		}
	}
	return waitReady(ctx, "etcd", d.procs, func(ctx context.Context) error {
		leader, err := etcdLeader(ctx, endpoints)
		d.addresses = []string{leader}
		return err
	})
}

// etcdLeader returns the leader's endpoint. It first checks that all members are listening, because
// the etcd client logs every failed attempt.
func etcdLeader(ctx context.Context, endpoints []string) (string, error) {
	var d net.Dialer
	for _, e := range endpoints {
		c, err := d.DialContext(ctx, "tcp", strings.TrimPrefix(e, "http://"))
		if err != nil {
			return "", err
		}
		_ = c.Close()
	}
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 2 * time.Second})
	if err != nil {
		return "", err
	}
	defer c.Close()
	for _, e := range endpoints {
		// Status blocks until there is a leader.
		ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
		st, err := c.Status(ctx, e)
		cancel()
		if err != nil {
			return "", err
		}
		if st.Leader != 0 && st.Leader == st.Header.MemberId {
			return e, nil
		}
	}
	return "", fmt.Errorf("no leader among %s", strings.Join(endpoints, ", "))
}

func dialEtcd(_ context.Context, w workload) (conn, error) {
	c, err := clientv3.New(clientv3.Config{Endpoints: w.Addresses, DialTimeout: readyTimeout})
	return etcdConn{c}, err
}

type etcdConn struct{ client *clientv3.Client }

func (c etcdConn) get(ctx context.Context, k key, _ []byte) ([]byte, error) {
	resp, err := c.client.Get(ctx, k.text)
	if err != nil {
		return nil, err
	}
	if len(resp.Kvs) != 1 {
		return nil, fmt.Errorf("key %s: not found", k.text)
	}
	return resp.Kvs[0].Value, nil
}

func (c etcdConn) put(ctx context.Context, k key, value []byte) error {
	_, err := c.client.Put(ctx, k.text, string(value))
	return err
}
