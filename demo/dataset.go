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
	"slices"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// batchFiles is the number of files that are read at once, with or without kvd.
const batchFiles = 64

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

// A batchReader returns the contents of a batch of files, which are valid until its next call.
type batchReader func(ctx context.Context, batch []client.Item) ([][]byte, error)

// epoch reads and verifies every file in a new random order.
func (d *dataset) epoch(ctx context.Context, read batchReader) error {
	rand.Shuffle(len(d.items), func(i, j int) { d.items[i], d.items[j] = d.items[j], d.items[i] })
	for batch := range slices.Chunk(d.items, batchFiles) {
		contents, err := read(ctx, batch)
		if err != nil {
			return err
		}
		for i, item := range batch {
			if xxh3.Hash(contents[i]) != d.sums[string(item.Key)] {
				return fmt.Errorf("read %s: the contents differ from the original file", item.Key)
			}
		}
	}
	return nil
}

// fromKVD reads each batch with one call.
func fromKVD(c *client.Client) batchReader {
	var buf []byte
	return func(ctx context.Context, batch []client.Item) ([][]byte, error) {
		size := 0
		for _, item := range batch {
			size += int(item.Size)
		}
		buf = slices.Grow(buf, size)
		contents := make([][]byte, len(batch))
		for i, r := range c.GetMany(ctx, batch, buf[:size]) {
			if r.Err != nil {
				return nil, fmt.Errorf("read %s: %w", batch[i].Key, r.Err)
			}
			contents[i] = r.Value
		}
		return contents, nil
	}
}

// fromBucket reads each batch with concurrent GETs on connections that it keeps open.
func fromBucket(bucketURL string) batchReader {
	c := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: batchFiles}}
	return func(ctx context.Context, batch []client.Item) ([][]byte, error) {
		contents := make([][]byte, len(batch))
		var g errgroup.Group
		for i, item := range batch {
			g.Go(func() error {
				contents[i] = make([]byte, item.Size)
				return download(ctx, c, bucketURL+"/"+url.PathEscape(string(item.Key)), contents[i])
			})
		}
		return contents, g.Wait()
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
