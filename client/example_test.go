package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/origin"
)

func Example() {
	endpoint, stop := startNode()
	defer stop()

	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Endpoints: []string{endpoint}, CallTimeout: time.Minute})
	check(err)
	defer c.Close()

	_, err = c.Put(ctx, []byte("greeting"), []byte("hello"), client.TTL(time.Hour))
	check(err)
	v, err := c.Get(ctx, []byte("greeting"))
	check(err)
	fmt.Printf("%s\n", v.Data)
	// Output: hello
}

// IfVersion implements compare-and-swap.
func ExampleIfVersion() {
	c, stop := startClient()
	defer stop()

	ctx, key := context.Background(), []byte("checkpoint/latest")
	version, err := c.Put(ctx, key, []byte("step-100"), client.IfAbsent())
	check(err)
	_, err = c.Put(ctx, key, []byte("step-200"), client.IfVersion(version))
	check(err)

	// The version is now out of date.
	_, err = c.Put(ctx, key, []byte("step-150"), client.IfVersion(version))
	fmt.Println(errors.Is(err, client.ErrConflict))
	// Output: true
}

func ExampleClient_GetMany() {
	c, stop := startClient()
	defer stop()

	keys := [][]byte{[]byte("sample/1"), []byte("sample/9")}
	for i, r := range c.GetMany(context.Background(), client.Items(keys...), nil) {
		if errors.Is(r.Err, client.ErrNotFound) {
			fmt.Printf("%s is missing\n", keys[i])
			continue
		}
		check(r.Err)
		fmt.Printf("%s = %s\n", keys[i], r.Value.Data)
	}
	// Output:
	// sample/1 = cat
	// sample/9 is missing
}

func ExampleClient_List() {
	c, stop := startClient()
	defer stop()

	for item, err := range c.List(context.Background(), []byte("sample/")) {
		check(err)
		fmt.Printf("%s = %s\n", item.Key, item.Value)
	}
	// Output:
	// sample/1 = cat
	// sample/2 = dog
}

func ExampleClient_GetInto() {
	c, stop := startClient()
	defer stop()

	buf := make([]byte, 1<<20)
	for _, key := range []string{"sample/1", "sample/2"} {
		v, err := c.GetInto(context.Background(), []byte(key), buf)
		check(err)
		fmt.Printf("%s\n", v.Data) // valid until the next get into buf
	}
	// Output:
	// cat
	// dog
}

// A cache namespace reads through to an origin, here a directory. A job lists its dataset once and
// then reads the listed items, so every epoch sees the same version of each sample.
func Example_cache() {
	dir, err := os.MkdirTemp("", "kvd-origin")
	check(err)
	defer os.RemoveAll(dir)
	check(os.Mkdir(filepath.Join(dir, "train"), 0o755))
	check(os.WriteFile(filepath.Join(dir, "train", "1.txt"), []byte("cat"), 0o644))
	check(os.WriteFile(filepath.Join(dir, "train", "2.txt"), []byte("dog"), 0o644))
	endpoint, stop := startNode(origin.DirStore(dir))
	defer stop()

	ctx := context.Background()
	cfg := client.Config{Endpoints: []string{endpoint}, CallTimeout: time.Minute}
	operator, err := admin.Dial(cfg)
	check(err)
	defer operator.Close()
	_, err = operator.CreateNamespace(ctx, admin.NamespaceSpec{Name: "pets", Origin: "file://" + dir})
	check(err)

	cfg.Namespace = "pets"
	c, err := client.Dial(ctx, cfg)
	check(err)
	defer c.Close()
	var samples []client.Item
	for item, err := range c.List(ctx, []byte("train/"), client.KeysOnly()) {
		check(err)
		samples = append(samples, item)
	}
	for epoch := range 2 {
		for i, r := range c.GetMany(ctx, samples, nil) {
			check(r.Err)
			fmt.Printf("epoch %d: %s = %s\n", epoch, samples[i].Key, r.Value.Data)
		}
	}
	fmt.Println("reads from the origin:", c.Stats().Chunks.Origin)
	// Output:
	// epoch 0: train/1.txt = cat
	// epoch 0: train/2.txt = dog
	// epoch 1: train/1.txt = cat
	// epoch 1: train/2.txt = dog
	// reads from the origin: 2
}

// Create and Open stream a value of any size in bounded memory.
func Example_streaming() {
	c, stop := startClient()
	defer stop()

	ctx := context.Background()
	key := []byte("checkpoint/step-100")
	w, err := c.Create(ctx, key)
	check(err)
	defer w.Abort() // does nothing after Close
	for layer := range 3 {
		_, err := w.Write(bytes.Repeat([]byte{byte(layer)}, 1<<20))
		check(err)
	}
	check(w.Close()) // the value appears now, all at once

	r, err := c.Open(ctx, key)
	check(err)
	defer r.Close()
	part := make([]byte, 4)
	_, err = r.ReadAt(part, 2<<20-2)
	check(err)
	fmt.Println("bytes around 2 MiB:", part)
	n, err := io.Copy(io.Discard, r)
	check(err)
	fmt.Println("streamed:", n)
	// Output:
	// bytes around 2 MiB: [1 1 2 2]
	// streamed: 3145728
}

// startNode runs a single-node cluster in this process.
func startNode(stores ...origin.Store) (endpoint string, stop func()) {
	dir, err := os.MkdirTemp("", "kvd-example")
	check(err)
	node, err := server.Start(context.Background(), server.Config{
		DataDir:     dir,
		ListenAddr:  "127.0.0.1:0",
		Shards:      1,
		Stores:      stores,
		ArenaBytes:  64 << 20,
		MinFreeDisk: 1,
		Logger:      slog.New(slog.DiscardHandler),
	})
	check(err)
	return node.Address(), func() {
		check(node.Stop(context.Background()))
		check(os.RemoveAll(dir))
	}
}

// startClient returns a client of a new cluster that contains two samples.
func startClient() (c *client.Client, stop func()) {
	endpoint, stopNode := startNode()
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Endpoints: []string{endpoint}, CallTimeout: time.Minute})
	check(err)
	for key, value := range map[string]string{"sample/1": "cat", "sample/2": "dog"} {
		_, err := c.Put(ctx, []byte(key), []byte(value))
		check(err)
	}
	return c, func() {
		check(c.Close())
		stopNode()
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
