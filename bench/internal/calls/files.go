package calls

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// namePrefix begins the name of each file, and identifies it in the output of a command.
const namePrefix = "file-"

// namesByWave returns the names of the files.
func (s fileSet) namesByWave() [][]string {
	waves := make([][]string, len(s.waves))
	for i, count := range s.waves {
		for j := range count {
			waves[i] = append(waves[i], fmt.Sprintf("%s%03d-%05d", namePrefix, i, j))
		}
	}
	return waves
}

func (s fileSet) names() []string { return slices.Concat(s.namesByWave()...) }

func (s fileSet) file(name string) dataset.File { return dataset.File{Key: name, Size: s.size} }

// sourceDir returns the local directory under root that has the files of one wave.
func (s fileSet) sourceDir(root string, wave int) string {
	return filepath.Join(root, fmt.Sprint("source-", s.name, "-", wave))
}

// createSources creates the local files from which tools write, unless they exist.
func (s fileSet) createSources(root string) error {
	for wave, names := range s.namesByWave() {
		dir := s.sourceDir(root, wave)
		if err := os.Mkdir(dir, 0o700); os.IsExist(err) {
			return nil
		} else if err != nil {
			return err
		}
		for _, name := range names {
			data, err := io.ReadAll(s.file(name).Contents())
			if err != nil {
				return err
			}
			if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
				return err
			}
		}
	}
	return nil
}

// seed puts the files in a bucket, as if another program had written them. They take no memory.
func (s fileSet) seed(bucket *s3test.Memory, prefix string) {
	for i, name := range s.names() {
		bucket.PutObject(s3test.Object{
			Key:     prefix + name,
			Size:    s.size,
			ETag:    fmt.Sprintf("%032x-1", i),
			ModTime: time.Now(),
			WriteRange: func(w io.Writer, off, n int64) error {
				_, err := io.Copy(w, io.NewSectionReader(s.file(name), off, n))
				return err
			},
		})
	}
}
