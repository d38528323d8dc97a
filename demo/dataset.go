package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// filesAtOnce is the number of files that are being read at any time, with or without kvd.
const filesAtOnce = 64

// A dataset is the listing of a directory tree, with the checksums of the files on disk.
type dataset struct {
	tree  string
	items []client.Item
	sums  map[string]uint64 // by key
	bytes uint64
}

// listDataset lists the namespace of c, whose origin serves the files in tree.
func listDataset(ctx context.Context, c *client.Client, tree string) (*dataset, error) {
	d := &dataset{tree: tree, sums: map[string]uint64{}}
	for item, err := range c.List(ctx, nil, client.KeysOnly()) {
		if err != nil {
			return nil, err
		}
		content, err := os.ReadFile(filepath.Join(tree, string(item.Key)))
		if err != nil {
			return nil, err
		}
		d.items = append(d.items, item)
		d.sums[string(item.Key)] = xxh3.Hash(content)
		d.bytes += uint64(len(content))
	}
	return d, nil
}

// A fileReader returns the contents of a file. It is safe for concurrent use.
type fileReader func(ctx context.Context, file client.Item) ([]byte, error)

// epoch reads and verifies every file in a new random order. Like a loader that reads ahead, it
// starts the next read as soon as any has ended, so one slow file does not hold up the others.
func (d *dataset) epoch(ctx context.Context, read fileReader) error {
	rand.Shuffle(len(d.items), func(i, j int) { d.items[i], d.items[j] = d.items[j], d.items[i] })
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(filesAtOnce)
	for _, file := range d.items {
		g.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			content, err := read(ctx, file)
			if err != nil {
				return fmt.Errorf("read %s: %w", file.Key, err)
			}
			if xxh3.Hash(content) != d.sums[string(file.Key)] {
				return fmt.Errorf("read %s: the contents differ from the original file", file.Key)
			}
			return nil
		})
	}
	return g.Wait()
}

func fromKVD(c *client.Client) fileReader {
	return func(ctx context.Context, file client.Item) ([]byte, error) {
		item, err := c.Get(ctx, file.Key)
		return item.Value, err
	}
}

// fromBucket reads with GETs on connections that it keeps open.
func fromBucket(bucketURL string) fileReader {
	c := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: filesAtOnce}}
	return func(ctx context.Context, file client.Item) ([]byte, error) {
		content := make([]byte, file.Size)
		return content, download(ctx, c, bucketURL+"/"+url.PathEscape(string(file.Key)), content)
	}
}

// download fills buf with the object at the given address.
func download(ctx context.Context, c *http.Client, address string, buf []byte) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return err
	}
	resp, err := c.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: %s", address, resp.Status)
	}
	_, err = io.ReadFull(resp.Body, buf)
	return err
}
