package calls

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/client"
)

func startGo(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
	c, err := bed.dial(ctx)
	if err != nil {
		return nil, nil, err
	}
	direct := newS3Tool(bed.bucket.URL, harness.MinIOKey, harness.MinIOKey, harness.Bucket, rootPrefix)
	return goTool{c}.run, direct.run, nil
}

// goTool uses kvd's Go SDK.
type goTool struct{ *client.Client }

func (t goTool) run(ctx context.Context, j job) error {
	switch j.Call {
	case callStat:
		return j.forEach(func(name string) error {
			info, err := t.Stat(ctx, []byte(j.Dir+name))
			if err != nil {
				return err
			}
			return j.checkSize(info.Size)
		})
	case callList:
		count := 0
		for _, err := range t.List(ctx, []byte(j.Dir), client.KeysOnly()) {
			if err != nil {
				return err
			}
			count++
		}
		return j.checkCount(count)
	case callRead:
		return t.read(ctx, j)
	case callWrite:
		return t.write(ctx, j)
	case callCopy, callRename:
		return t.transfer(ctx, j)
	case callDelete:
		if j.isSingle() {
			_, err := t.Delete(ctx, []byte(j.Dir+j.Names[0]))
			return err
		}
		_, err := t.DeletePrefix(ctx, []byte(j.Dir))
		return err
	}
	return fmt.Errorf("%s: %w", j.Call, errors.ErrUnsupported)
}

func (t goTool) transfer(ctx context.Context, j job) (err error) {
	transferFile, transferDir := t.Copy, t.CopyPrefix
	if j.Call == callRename {
		transferFile, transferDir = t.Rename, t.RenamePrefix
	}
	if j.isSingle() {
		_, err = transferFile(ctx, []byte(j.Dir+j.Names[0]), []byte(j.Target+j.Names[0]))
	} else {
		_, err = transferDir(ctx, []byte(j.Dir), []byte(j.Target))
	}
	return err
}

func itemsOf(j job) []client.Item {
	items := make([]client.Item, len(j.Names))
	for i, name := range j.Names {
		items[i].Key = []byte(j.Dir + name)
	}
	return items
}

func (t goTool) read(ctx context.Context, j job) error {
	for _, result := range t.GetMany(ctx, itemsOf(j), nil) {
		if result.Err != nil {
			return result.Err
		}
		if err := j.checkSize(int64(len(result.Value))); err != nil {
			return err
		}
	}
	return nil
}

func (t goTool) write(ctx context.Context, j job) (err error) {
	if j.Size > smallSize {
		return j.forEach(func(name string) error { return t.stream(ctx, j.Dir+name, filepath.Join(j.Local, name)) })
	}
	items := itemsOf(j)
	for i, name := range j.Names {
		if items[i].Value, err = os.ReadFile(filepath.Join(j.Local, name)); err != nil {
			return err
		}
	}
	if j.isSingle() {
		_, err := t.Put(ctx, items[0].Key, items[0].Value)
		return err
	}
	for _, result := range t.PutMany(ctx, items) {
		if result.Err != nil {
			return result.Err
		}
	}
	return nil
}

func (t goTool) stream(ctx context.Context, key, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	w, err := t.Create(ctx, []byte(key))
	if err != nil {
		return err
	}
	if _, err := io.Copy(w, file); err != nil {
		w.Abort()
		return err
	}
	return w.Close()
}
