// Command fill stores values of every kind in the cluster that the environment names, and then goes on
// writing until a write fails. It prints each acknowledged write as a line of JSON.
//
// The upgrade test compiles it with the SDK of each released commit, so it may use only the API that
// all of those have.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A write is a line of the output. A later line for the same key replaces an earlier one.
type write struct {
	Namespace, Key string
	SHA256         string `json:",omitempty"`
	Expires        bool   `json:",omitempty"`
	Sum            int64  `json:",omitempty"` // of a counter
	Token          uint64 `json:",omitempty"` // of a lock
}

var (
	ctx    = context.Background()
	mu     sync.Mutex
	output = json.NewEncoder(os.Stdout)
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func report(w write) {
	mu.Lock()
	defer mu.Unlock()
	check(output.Encode(w))
}

func dial(namespace string) *client.Client {
	cfg, err := client.FromEnv(client.Config{Namespace: namespace, Writable: namespace == "runs"})
	check(err)
	c, err := client.Dial(ctx, cfg)
	check(err)
	return c
}

func put(c *client.Client, key string, size int, opts ...client.WriteOption) {
	value := bytes.Repeat(fmt.Append(nil, rand.Uint64()), size)[:size]
	_, err := c.Put(ctx, []byte(key), value, opts...)
	check(err)
	digest := fmt.Sprintf("%x", sha256.Sum256(value))
	report(write{Namespace: c.Namespace(), Key: key, SHA256: digest, Expires: len(opts) > 0})
}

func main() {
	plain := dial("default")
	features := dial("features")
	runs := dial("runs")
	for i, size := range []int{0, 100, 8 << 10, 100 << 10, 3 << 20} {
		put(plain, fmt.Sprint("value-", i), size)
		put(plain, fmt.Sprint("expiring-", i), size, client.TTL(time.Hour))
		put(features, fmt.Sprint("feature-", i), size)
		put(runs, fmt.Sprint("step-1/shard-", i), size)
	}
	put(runs, "step-1/DONE", 1)
	_, err := plain.Add(ctx, []byte("counter"), 1, client.Metadata(map[string]string{"unit": "steps"}))
	check(err)

	var writers sync.WaitGroup
	for _, step := range []func(i int){
		func(i int) { put(plain, fmt.Sprint("more-", i), 200) },
		func(i int) { put(features, fmt.Sprint("more-", i), 20<<10) },
		func(i int) { put(runs, fmt.Sprint("step-2/shard-", i), 50<<10) },
		func(int) {
			sum, err := plain.Add(ctx, []byte("counter"), 1)
			check(err)
			report(write{Namespace: "default", Key: "counter", Sum: sum})
		},
		func(int) {
			lock, err := plain.Lock(ctx, []byte("lock"))
			check(err)
			report(write{Namespace: "default", Key: "lock", Token: lock.Token()})
			check(lock.Unlock(ctx))
		},
	} {
		writers.Go(func() {
			const maxSteps = 2000 // so that a slow test stays within the quotas
			for i := range maxSteps {
				step(i)
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	writers.Wait()
}
