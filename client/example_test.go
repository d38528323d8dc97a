package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/kvdtest"
)

func Example() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()

	ctx := context.Background()
	c, err := client.Dial(ctx, cluster.Config()) // or client.Config{Endpoints: []string{"host:7400"}}
	check(err)
	defer c.Close()

	_, err = c.Put(ctx, []byte("greeting"), []byte("hello"), client.TTL(time.Hour))
	check(err)
	item, err := c.Get(ctx, []byte("greeting"))
	check(err)
	fmt.Printf("%s\n", item.Value)
	// Output: hello
}

// IfVersion implements compare-and-swap.
func ExampleIfVersion() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()

	ctx, key := context.Background(), []byte("checkpoint/latest")
	version, err := c.Put(ctx, key, []byte("step-100"), client.IfAbsent())
	check(err)
	_, err = c.Put(ctx, key, []byte("step-200"), client.IfVersion(version))
	check(err)

	// The version is now out of date.
	_, err = c.Put(ctx, key, []byte("step-150"), client.IfVersion(version))
	current, _ := client.ConflictVersion(err)
	fmt.Println(errors.Is(err, client.ErrConflict), current != version)
	// Output: true true
}

func ExampleClient_GetMany() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	put(c, "sample/1", "cat")

	keys := [][]byte{[]byte("sample/1"), []byte("sample/9")}
	for _, r := range c.GetMany(context.Background(), client.Items(keys...), nil) {
		if errors.Is(r.Err, client.ErrNotFound) {
			fmt.Printf("%s is missing\n", r.Key)
			continue
		}
		check(r.Err)
		fmt.Printf("%s = %s\n", r.Key, r.Value)
	}
	// Output:
	// sample/1 = cat
	// sample/9 is missing
}

func ExampleClient_List() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	put(c, "sample/1", "cat")
	put(c, "sample/2", "dog")

	for item, err := range c.List(context.Background(), []byte("sample/")) {
		check(err)
		fmt.Printf("%s = %s\n", item.Key, item.Value)
	}
	// Output:
	// sample/1 = cat
	// sample/2 = dog
}

// A scan includes its start, and excludes its end.
func ExampleClient_List_scan() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	for _, name := range []string{"ada", "bob", "cy", "dee"} {
		put(c, "user/"+name, "")
	}

	start, end := client.StartAt([]byte("user/bob")), client.EndBefore([]byte("user/dee"))
	for item, err := range c.List(context.Background(), nil, start, end) {
		check(err)
		fmt.Printf("%s\n", item.Key)
	}
	// Output:
	// user/bob
	// user/cy
}

func ExampleClient_DeletePrefix() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	for _, key := range []string{"job-1/a", "job-1/b", "job-10/a"} {
		put(c, key, "")
	}

	deleted, err := c.DeletePrefix(context.Background(), []byte("job-1/"))
	check(err)
	fmt.Println("deleted", deleted)
	// Output: deleted 2
}

func ExampleClient_Lock() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	ctx, c := context.Background(), cluster.Client()

	lock, err := c.Lock(ctx, []byte("leader"))
	check(err)
	_, err = c.TryLock(ctx, []byte("leader"))
	fmt.Println("others are excluded:", errors.Is(err, client.ErrLocked))

	// This write fails with ErrLockLost if another client may have taken the lock.
	_, err = c.Put(ctx, []byte("plan"), []byte("step 1"))
	check(err)
	check(lock.Unlock(ctx))
	// Output: others are excluded: true
}

func ExampleClient_FS() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	put(c, "train/1.txt", "cat")
	put(c, "train/2.txt", "dog")

	fsys := c.FS(context.Background())
	names, err := fs.Glob(fsys, "train/*.txt")
	check(err)
	for _, name := range names {
		data, err := fs.ReadFile(fsys, name)
		check(err)
		fmt.Printf("%s: %s\n", name, data)
	}
	_, err = fsys.Open("test")
	fmt.Println(errors.Is(err, fs.ErrNotExist))
	// Output:
	// train/1.txt: cat
	// train/2.txt: dog
	// true
}

func ExampleClient_GetInto() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()
	put(c, "sample/1", "cat")
	put(c, "sample/2", "dog")

	buf := make([]byte, 1<<20)
	for _, key := range []string{"sample/1", "sample/2"} {
		item, err := c.GetInto(context.Background(), []byte(key), buf)
		check(err)
		fmt.Printf("%s\n", item.Value) // valid until the next get into buf
	}
	// Output:
	// cat
	// dog
}

// A URL is read through the cache from its origin, here a directory. A job lists a revision once and
// then reads the listed items, so every epoch sees the same version of each sample.
func Example_cache() {
	dir, err := os.MkdirTemp("", "kvd-origin")
	check(err)
	defer os.RemoveAll(dir)
	check(os.Mkdir(filepath.Join(dir, "train"), 0o755))
	check(os.WriteFile(filepath.Join(dir, "train", "1.txt"), []byte("cat"), 0o644))
	check(os.WriteFile(filepath.Join(dir, "train", "2.txt"), []byte("dog"), 0o644))
	cluster := kvdtest.NewCluster(dir)
	defer cluster.Close()

	ctx := context.Background()
	cfg := cluster.Config()
	cfg.Namespace = "file://" + dir
	c, err := client.Dial(ctx, cfg)
	check(err)
	defer c.Close()
	revision, err := c.At(ctx, "")
	check(err)
	var samples []client.Item
	for item, err := range revision.List(ctx, []byte("train/"), client.KeysOnly()) {
		check(err)
		samples = append(samples, item)
	}
	for epoch := range 2 {
		for _, r := range revision.GetMany(ctx, samples, nil) {
			check(r.Err)
			fmt.Printf("epoch %d: %s = %s\n", epoch, r.Key, r.Value)
		}
	}
	fmt.Println("reads from the origin:", c.Stats().Chunks["origin"])
	// Output:
	// epoch 0: train/1.txt = cat
	// epoch 0: train/2.txt = dog
	// epoch 1: train/1.txt = cat
	// epoch 1: train/2.txt = dog
	// reads from the origin: 2
}

// Create and Open stream a value of up to 5 TiB in bounded memory.
func Example_streaming() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	c := cluster.Client()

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

func put(c *client.Client, key, value string) {
	_, err := c.Put(context.Background(), []byte(key), []byte(value))
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
