// Package writetest lets tests use a KV.Write stream one frame or result at a time.
package writetest

import kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"

// Client is the client side of a write stream.
type Client struct {
	kvdv1.KV_WriteClient
	results []*kvdv1.WriteResult
}

// Open wraps the return values of KVClient.Write.
func Open(s kvdv1.KV_WriteClient, err error) (*Client, error) { return &Client{KV_WriteClient: s}, err }

// Send sends the frames in one message.
func (c *Client) Send(frames ...*kvdv1.WriteFrame) error {
	return c.KV_WriteClient.Send(&kvdv1.WriteFrames{Frames: frames})
}

// Recv returns the next result.
func (c *Client) Recv() (*kvdv1.WriteResult, error) {
	for len(c.results) == 0 {
		m, err := c.KV_WriteClient.Recv()
		if err != nil {
			return nil, err
		}
		c.results = m.GetResults()
	}
	r := c.results[0]
	c.results = c.results[1:]
	return r, nil
}

// Server is the server side of a write stream.
type Server struct {
	kvdv1.KV_WriteServer
	frames []*kvdv1.WriteFrame
}

// Send sends the results in one message.
func (s *Server) Send(results ...*kvdv1.WriteResult) error {
	return s.KV_WriteServer.Send(&kvdv1.WriteResults{Results: results})
}

// Recv returns the next frame.
func (s *Server) Recv() (*kvdv1.WriteFrame, error) {
	for len(s.frames) == 0 {
		m, err := s.KV_WriteServer.Recv()
		if err != nil {
			return nil, err
		}
		s.frames = m.GetFrames()
	}
	f := s.frames[0]
	s.frames = s.frames[1:]
	return f, nil
}
