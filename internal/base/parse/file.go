package parse

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
)

// MaxFileSize limits the files that are read whole, such as settings, tokens and certificates. The largest
// of them in practice is a system's bundle of root certificates, with about 200 KiB.
const MaxFileSize = 4 << 20

const byteOrderMark = '\uFEFF'

var plainText = strings.NewReplacer(string(byteOrderMark), "", "\r\n", "\n", "\r", "\n")

// ErrNotText reports a file that is binary, or in an encoding such as UTF-16.
var ErrNotText = errors.New("not UTF-8 text")

// ReadAll is like [io.ReadAll], but fails once it has read more than [MaxFileSize] bytes. The name is for errors.
func ReadAll(name string, r io.Reader) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(r, MaxFileSize+1))
	if err != nil {
		return nil, err
	}
	if len(data) > MaxFileSize {
		return nil, fmt.Errorf("%s is larger than the limit of %d MiB; check that it is the right file",
			name, MaxFileSize>>20)
	}
	return data, nil
}

// ReadFile is like [os.ReadFile], with the limit of [ReadAll].
func ReadFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return ReadAll(path, f)
}

// ReadText is like [ReadFile] for a text file. It ends each line with "\n", and drops the byte-order marks
// that editors on Windows write. A file that was made by concatenating others can have several.
func ReadText(path string) ([]byte, error) {
	data, err := ReadFile(path)
	if err != nil {
		return nil, err
	}
	if bytes.IndexByte(data, 0) >= 0 {
		return nil, fmt.Errorf("%s is %w; save it as UTF-8", path, ErrNotText)
	}
	return []byte(plainText.Replace(string(data))), nil
}
