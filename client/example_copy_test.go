package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/kvdtest"
)

// Publish a checkpoint under its final name, unless another job already has.
func ExampleClient_Rename() {
	cluster := kvdtest.NewCluster()
	defer cluster.Close()
	ctx, c := context.Background(), cluster.Client()

	if _, err := c.Put(ctx, []byte("ckpt/100.tmp"), make([]byte, 3<<20)); err != nil {
		log.Fatal(err)
	}
	info, err := c.Rename(ctx, []byte("ckpt/100.tmp"), []byte("ckpt/100"), client.IfAbsent())
	switch {
	case errors.Is(err, client.ErrConflict):
		fmt.Println("already published")
	case err != nil:
		log.Fatal(err)
	default:
		fmt.Println("published", info.Size, "bytes")
	}
	// Output: published 3145728 bytes
}
