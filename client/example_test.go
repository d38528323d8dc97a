package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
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

// startNode runs a single-node cluster in this process.
func startNode() (endpoint string, stop func()) {
	dir, err := os.MkdirTemp("", "kvd-example")
	check(err)
	node, err := server.Start(context.Background(), server.Config{
		DataDir: dir, ListenAddr: "127.0.0.1:0", Shards: 1,
		ArenaBytes: 64 << 20, MinFreeDisk: 1, Logger: slog.New(slog.DiscardHandler),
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
