// Package kvdtest runs a kvd cluster inside a test, as [net/http/httptest] runs an HTTP server. The
// cluster needs no other program, and uses only the loopback network.
//
//	func TestGreeting(t *testing.T) {
//		cluster := kvdtest.NewCluster()
//		defer cluster.Close()
//		if _, err := cluster.Client().Put(t.Context(), []byte("greeting"), []byte("hello")); err != nil {
//			t.Fatal(err)
//		}
//	}
//
// The package links the whole server into the program, so import it only in tests.
//
// This package is public: it is part of the Go SDK.
package kvdtest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
)

// timeout limits each step. It is generous, because tests often share a busy machine.
const timeout = time.Minute

// A Cluster is a cluster of one real node, without TLS or tokens. It starts empty, and keeps its
// data in its own temporary directory, so clusters are independent and tests can run in parallel. A
// Cluster is safe for concurrent use.
type Cluster struct {
	endpoint string
	client   *client.Client
	close    func() error // takes effect once
}

// NewCluster starts a cluster, which the caller must close. It panics if the cluster cannot start.
//
// Each of the given directories can stand in for a bucket. To use a directory with the absolute
// path dir, set Config.Namespace to "file://" + dir, or to a URL below that directory.
func NewCluster(dirs ...string) *Cluster {
	c, err := start(dirs)
	if err != nil {
		panic(fmt.Sprintf("kvdtest: start a cluster: %v", err))
	}
	return c
}

func start(dirs []string) (*Cluster, error) {
	dataDir, err := os.MkdirTemp("", "kvdtest-")
	if err != nil {
		return nil, err
	}
	cfg := server.Config{
		DataDir:    dataDir,
		ListenAddr: "127.0.0.1:0",
		Shards:     2, // so that a test cannot rely on all keys being in one
		ArenaBytes: 128 << 20,
		Logger:     slog.New(slog.DiscardHandler),
		// The defaults suit a server's disk.
		MinFreeDisk:    1,
		LogRetainBytes: 4 << 20,
	}
	for _, dir := range dirs {
		cfg.Stores = append(cfg.Stores, dirstore.New(dir))
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	node, err := server.Start(ctx, cfg)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dataDir))
	}
	stop := func() error {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		return errors.Join(node.Stop(ctx), os.RemoveAll(dataDir))
	}
	c := &Cluster{endpoint: node.Address()}
	c.client, err = client.Dial(ctx, c.Config())
	if err != nil {
		return nil, errors.Join(err, stop())
	}
	c.close = sync.OnceValue(func() error {
		_ = c.client.Close() // the test may have closed it
		return stop()
	})
	return c, nil
}

// Client returns a client of the namespace "default". Every call returns the same client, which is
// closed together with the cluster.
func (c *Cluster) Client() *client.Client { return c.client }

// Config returns a configuration with which [client.Dial] reaches the cluster. Use it to open
// another namespace, or to create a second client that plays the role of another process.
func (c *Cluster) Config() client.Config {
	return client.Config{Endpoints: []string{c.endpoint}, Transport: "grpc", CallTimeout: timeout}
}

// Close stops the cluster and deletes its data, including writes that have not been flushed. It
// panics if either step fails. Further calls do nothing.
func (c *Cluster) Close() {
	if err := c.close(); err != nil {
		panic(fmt.Sprintf("kvdtest: stop the cluster: %v", err))
	}
}
