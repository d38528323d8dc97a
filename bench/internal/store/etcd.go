package store

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

// startEtcd starts as many members as kvd has nodes. It returns only the leader's address, which spares
// the clients a forwarding hop.
func startEtcd(ctx context.Context, r *harness.Run) (servers harness.Servers, err error) {
	program, err := harness.Install(ctx, "etcd-bin.sh")
	if err != nil {
		return servers, err
	}
	r.Describe(etcd, harness.VersionOf(program, "--version"))
	addresses, err := ports.TakeAddrs("127.0.0.1", 2*harness.Nodes)
	if err != nil {
		return servers, err
	}
	var names, endpoints, peers, cluster []string
	for i := range harness.Nodes {
		names = append(names, fmt.Sprint("etcd", i+1))
		endpoints = append(endpoints, "http://"+addresses[2*i])
		peers = append(peers, "http://"+addresses[2*i+1])
		cluster = append(cluster, names[i]+"="+peers[i])
	}
	var members []*daemon.Process
	for i, name := range names {
		p, err := r.Start(name, program, "--name", name, "--data-dir", filepath.Join(r.Dir, name),
			"--listen-client-urls", endpoints[i], "--advertise-client-urls", endpoints[i],
			"--listen-peer-urls", peers[i], "--initial-advertise-peer-urls", peers[i],
			"--initial-cluster", strings.Join(cluster, ","), "--log-level", "error",
			"--quota-backend-bytes", fmt.Sprint(8*harness.GiB))
		if err != nil {
			return servers, err
		}
		members = append(members, p)
		servers.PIDs = append(servers.PIDs, p.PID())
	}
	err = daemon.WaitReady(ctx, etcd, members, func(ctx context.Context) error {
		leader, err := etcdLeader(ctx, endpoints)
		servers.Addresses = []string{leader}
		return err
	})
	return servers, err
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

type etcdConn struct {
	client  *clientv3.Client
	session func() (*concurrency.Session, error) // has the lease of all locks, and ends with the client
}

func dialEtcd(_ context.Context, w workload) (conn, error) {
	c, err := clientv3.New(clientv3.Config{Endpoints: w.Addresses, DialTimeout: daemon.ReadyTimeout})
	session := sync.OnceValues(func() (*concurrency.Session, error) { return concurrency.NewSession(c) })
	return etcdConn{c, session}, err
}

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

func (c etcdConn) putMany(ctx context.Context, keys []key, values [][]byte) error {
	ops := make([]clientv3.Op, len(keys))
	for i, k := range keys {
		ops[i] = clientv3.OpPut(k.text, string(values[i]))
	}
	_, err := c.client.Txn(ctx).Then(ops...).Commit()
	return err
}

func (c etcdConn) deleteMany(ctx context.Context, keys []key) error {
	ops := make([]clientv3.Op, len(keys))
	for i, k := range keys {
		ops[i] = clientv3.OpDelete(k.text)
	}
	resp, err := c.client.Txn(ctx).Then(ops...).Commit()
	if err != nil {
		return err
	}
	for i, result := range resp.Responses {
		if result.GetResponseDeleteRange().GetDeleted() != 1 {
			return fmt.Errorf("key %s: not found", keys[i].text)
		}
	}
	return nil
}

func (c etcdConn) deletePrefix(ctx context.Context, prefix string) (int, error) {
	resp, err := c.client.Delete(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	return int(resp.Deleted), nil
}

// scan reads the range in one response. That is etcd's fastest way, because each page of a range counts all of the
// remaining keys.
func (c etcdConn) scan(ctx context.Context, prefix string, visit func(key, value []byte) error) error {
	resp, err := c.client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	for _, kv := range resp.Kvs {
		if err := visit(kv.Key, kv.Value); err != nil {
			return err
		}
	}
	return nil
}

func (c etcdConn) wait(ctx context.Context, k key) error {
	// A watch from a past revision would be served only by etcd's periodic catch-up.
	events := c.client.Watch(ctx, k.text)
	if found, err := c.client.Get(ctx, k.text); err != nil || found.Count > 0 {
		return err
	}
	event, ok := <-events
	if !ok {
		return fmt.Errorf("the watch of %s has ended", k.text)
	}
	return event.Err()
}

func (c etcdConn) lock(ctx context.Context, k key) (unlock func(context.Context) error, err error) {
	session, err := c.session()
	if err != nil {
		return nil, err
	}
	mutex := concurrency.NewMutex(session, k.text)
	return mutex.Unlock, mutex.Lock(ctx)
}

func (c etcdConn) Close() error { return c.client.Close() }
