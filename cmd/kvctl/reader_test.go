package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
)

// stallingReader returns its data and then blocks until the test ends.
type stallingReader struct {
	io.Reader
	stalled func() // called when the data is exhausted
	closed  chan struct{}
}

func newStallingReader(t *testing.T, data []byte, stalled func()) *stallingReader {
	s := &stallingReader{bytes.NewReader(data), stalled, make(chan struct{})}
	t.Cleanup(func() { close(s.closed) })
	return s
}

func (s *stallingReader) Read(b []byte) (int, error) {
	if n, _ := s.Reader.Read(b); n > 0 {
		return n, nil
	}
	s.stalled()
	<-s.closed
	return 0, io.EOF
}

// contextReader passes through the data and errors of the underlying reader.
func TestContextReader(t *testing.T) {
	data := bytes.Repeat([]byte("0123456789"), 300_000)
	broken := errors.New("broken")
	for name, source := range map[string]io.Reader{
		"plain":         bytes.NewReader(data),
		"EOF with data": iotest.DataErrReader(bytes.NewReader(data)),
		"halves":        iotest.HalfReader(bytes.NewReader(data)),
	} {
		got, err := io.ReadAll(&contextReader{ctx: t.Context(), r: source})
		require.NoError(t, err, name)
		require.True(t, bytes.Equal(data, got), name)
	}
	got, err := io.ReadAll(&contextReader{
		ctx: t.Context(), r: io.MultiReader(bytes.NewReader(data[:5]), iotest.ErrReader(broken)),
	})
	require.ErrorIs(t, err, broken)
	require.Equal(t, data[:5], got)

	// No data is lost after a canceled Read.
	in, w := io.Pipe()
	ctx, cancel := context.WithCancel(t.Context())
	e := &contextReader{ctx: ctx, r: in}
	cancel()
	_, err = e.Read(make([]byte, 1))
	require.ErrorIs(t, err, context.Canceled)
	e.ctx = t.Context()
	go func() {
		_, err := w.Write([]byte("late"))
		_ = w.CloseWithError(err)
	}()
	got, err = io.ReadAll(e)
	require.NoError(t, err)
	require.Equal(t, "late", string(got))
}
