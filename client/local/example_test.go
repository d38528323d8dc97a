package local_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/kvd-io/kvd/client"
	_ "github.com/kvd-io/kvd/client/local"
)

// Save a file and read it again. With a URL such as s3://my-bucket/runs/7, the rest is the same.
func Example() {
	dir, err := os.MkdirTemp("", "run")
	check(err)
	defer os.RemoveAll(dir)

	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Namespace: "file://" + dir, Writable: true})
	check(err)
	defer c.Close()
	_, err = c.Put(ctx, []byte("step-100/weights"), []byte("0.5"))
	check(err)
	check(c.Flush(ctx, nil, nil)) // needed only with a cluster

	item, err := c.Get(ctx, []byte("step-100/weights"))
	check(err)
	fmt.Printf("%s\n", item.Value)
	// Output: 0.5
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
