package kvdtest_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/kvdtest"
)

func Example() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()

	sum, err := cluster.Client().Add(context.Background(), []byte("step"), 42)
	fmt.Println(sum, err)
	// Output: 42 <nil>
}

// A directory stands in for the bucket to which a program saves.
func ExampleNewCluster_bucket() {
	dir, err := os.MkdirTemp("", "bucket")
	check(err)
	defer os.RemoveAll(dir)
	cluster := kvdtest.NewCluster(dir)
	defer cluster.Close()

	ctx := context.Background()
	cfg := cluster.Config()
	cfg.Namespace = "file://" + dir
	cfg.Writable = true
	c, err := client.Dial(ctx, cfg)
	check(err)
	defer c.Close()
	_, err = c.Put(ctx, []byte("weights"), make([]byte, 3<<20))
	check(err)
	check(c.Flush(ctx, nil, nil))

	saved, err := os.Stat(filepath.Join(dir, "weights"))
	check(err)
	fmt.Println(saved.Size(), "bytes")
	// Output: 3145728 bytes
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
