package store

import (
	"context"
	"fmt"
	"io"
	"os/exec"
	"runtime"
	"slices"
	"time"
	"unsafe"

	"github.com/bradfitz/gomemcache/memcache"
	"github.com/redis/go-redis/v9"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const (
	memcached = "memcached"
	valkey    = "Valkey"
	etcd      = "etcd"
)

// system is a store under test.
type system struct {
	// start starts the servers on loopback and waits until they are ready.
	start func(context.Context, *harness.Run) (harness.Servers, error)
	// dial is called once in each client process.
	dial func(context.Context, workload) (conn, error)
}

var systems = map[string]system{
	harness.KVD: {start: startKVD, dial: dialKVD},
	memcached:   {start: startMemcached, dial: dialMemcached},
	valkey:      {start: startValkey, dial: dialValkey},
	etcd:        {start: startEtcd, dial: dialEtcd},
}

// conn is a client of a benchmarked store, such as kvd or etcd. All callers of a process share one.
type conn interface {
	// get returns k's value. It reuses buf if the client library supports that.
	get(ctx context.Context, k key, buf []byte) ([]byte, error)
	// put stores value and does not retain it.
	put(ctx context.Context, k key, value []byte) error
}

// A batchConn can read several keys in one call.
type batchConn interface {
	// getMany sets values to those of keys, in new memory.
	getMany(ctx context.Context, keys []key, values [][]byte) error
}

// A waitConn can wait for a key or a lock.
type waitConn interface {
	conn
	io.Closer
	// wait returns once k exists.
	wait(ctx context.Context, k key) error
	// lock returns once it has the lock of k.
	lock(ctx context.Context, k key) (unlock func(context.Context) error, err error)
}

const immutableNamespace = "immutable"

func startKVD(ctx context.Context, r *harness.Run) (harness.Servers, error) {
	nodes, err := r.StartKVD(ctx)
	if err != nil {
		return nodes, err
	}
	a, err := admin.Dial(kvd.Config{Endpoints: nodes.Addresses})
	if err != nil {
		return nodes, err
	}
	defer a.Close()
	_, err = a.CreateNamespace(ctx, admin.NamespaceSpec{Name: immutableNamespace, Immutable: true})
	return nodes, err
}

type kvdConn struct{ client *client.Client }

func dialKVD(ctx context.Context, w workload) (conn, error) {
	cfg := client.Config{Endpoints: w.Addresses, Transport: "tcp"}
	if w.SharedMemory {
		cfg.Transport = "shm"
	}
	if w.Immutable {
		cfg.Namespace = immutableNamespace
	}
	sdk, err := client.Dial(ctx, cfg)
	if err != nil {
		return nil, err
	}
	c := kvdConn{sdk}
	// Fill the location cache. Otherwise the result would depend on the duration of the run.
	if w.Op.writeShare() < 1 {
		for keys := range slices.Chunk(makeKeys(w.Keys, harness.Seed), batchSize) {
			if err := c.getMany(ctx, keys, make([][]byte, len(keys))); err != nil {
				return nil, err
			}
		}
	}
	return c, nil
}

func (c kvdConn) get(ctx context.Context, k key, buf []byte) ([]byte, error) {
	v, err := c.client.GetInto(ctx, k.bytes, buf)
	return v.Value, err
}

func (c kvdConn) put(ctx context.Context, k key, value []byte) error {
	_, err := c.client.Put(ctx, k.bytes, value)
	return err
}

func (c kvdConn) getMany(ctx context.Context, keys []key, values [][]byte) error {
	items := make([]client.Item, len(keys))
	for i, k := range keys {
		items[i].Key = k.bytes
	}
	for i, result := range c.client.GetMany(ctx, items, nil) {
		if result.Err != nil {
			return result.Err
		}
		values[i] = result.Value
	}
	return nil
}

func (c kvdConn) putMany(ctx context.Context, keys []key, values [][]byte) error {
	items := make([]client.Item, len(keys))
	for i, k := range keys {
		items[i] = client.Item{Key: k.bytes, Value: values[i]}
	}
	return firstError(c.client.PutMany(ctx, items))
}

func (c kvdConn) deleteMany(ctx context.Context, keys []key) error {
	names := make([][]byte, len(keys))
	for i, k := range keys {
		names[i] = k.bytes
	}
	return firstError(c.client.DeleteMany(ctx, names))
}

func firstError(results []client.Result) error {
	for _, result := range results {
		if result.Err != nil {
			return result.Err
		}
	}
	return nil
}

func (c kvdConn) deletePrefix(ctx context.Context, prefix string) (int, error) {
	deleted, err := c.client.DeletePrefix(ctx, []byte(prefix))
	return int(deleted), err
}

func (c kvdConn) scan(ctx context.Context, prefix string, visit func(key, value []byte) error) error {
	for item, err := range c.client.List(ctx, []byte(prefix)) {
		if err != nil {
			return err
		}
		if err := visit(item.Key, item.Value); err != nil {
			return err
		}
	}
	return nil
}

func (c kvdConn) wait(ctx context.Context, k key) error {
	_, err := c.client.Wait(ctx, k.bytes, 0)
	return err
}

func (c kvdConn) lock(ctx context.Context, k key) (unlock func(context.Context) error, err error) {
	l, err := c.client.Lock(ctx, k.bytes)
	if err != nil {
		return nil, err
	}
	return l.Unlock, nil
}

func (c kvdConn) Close() error { return c.client.Close() }

func startMemcached(ctx context.Context, r *harness.Run) (harness.Servers, error) {
	const defaultThreads = 4
	program, err := exec.LookPath("memcached")
	if err != nil {
		return harness.Servers{}, fmt.Errorf("%w; install it (Debian: apt-get install memcached)", err)
	}
	r.Describe(memcached, harness.VersionOf(program, "-V"))
	return r.Serve(ctx, memcached, program, func(host, port string) []string {
		return []string{
			"--listen=" + host, "--port=" + port, "--memory-limit=2048",
			fmt.Sprint("--threads=", max(defaultThreads, runtime.NumCPU())),
			"--user=root", // required of root, and ignored for other users
		}
	})
}

type memcachedConn struct{ client *memcache.Client }

func dialMemcached(_ context.Context, w workload) (conn, error) {
	c := memcache.New(w.Addresses...)
	c.MaxIdleConns, c.Timeout = w.Callers, 5*time.Second
	return memcachedConn{c}, nil
}

func (c memcachedConn) get(_ context.Context, k key, _ []byte) ([]byte, error) {
	item, err := c.client.Get(k.text)
	if err != nil {
		return nil, err
	}
	return item.Value, nil
}

func (c memcachedConn) put(_ context.Context, k key, value []byte) error {
	return c.client.Set(&memcache.Item{Key: k.text, Value: value})
}

// startValkey starts a server that syncs its log before it acknowledges a write.
func startValkey(ctx context.Context, r *harness.Run) (harness.Servers, error) {
	return r.StartValkey(ctx, "--appendonly", "yes", "--appendfsync", "always")
}

type valkeyConn struct{ client *redis.Client }

func dialValkey(_ context.Context, w workload) (conn, error) {
	return valkeyConn{redis.NewClient(&redis.Options{Addr: w.Addresses[0], PoolSize: w.Callers, MaxRetries: -1})}, nil
}

func (c valkeyConn) get(ctx context.Context, k key, buf []byte) ([]byte, error) {
	cmd := c.client.GetToBuffer(ctx, k.text, buf)
	return cmd.Bytes(), cmd.Err()
}

func (c valkeyConn) put(ctx context.Context, k key, value []byte) error {
	return c.client.Set(ctx, k.text, value, 0).Err()
}

func (c valkeyConn) getMany(ctx context.Context, keys []key, values [][]byte) error {
	texts := make([]string, len(keys))
	for i, k := range keys {
		texts[i] = k.text
	}
	replies, err := c.client.MGet(ctx, texts...).Result()
	for i, reply := range replies {
		s, _ := reply.(string)
		values[i] = unsafe.Slice(unsafe.StringData(s), len(s)) // a copy would slow down the baseline
	}
	return err
}
