package s3gateway

import (
	"io"
	"net/http"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
)

const (
	// dataPerFramingByte bounds the framing of an aws-chunked body. A chunk has at least 8 KiB of
	// data and about 90 bytes of framing.
	dataPerFramingByte = 64
	// maxTrailerBytes covers the last two chunks' framing and the trailer.
	maxTrailerBytes = 16 << 10
)

// encodedBody returns the body of an upload as the client sends it.
func encodedBody(c fiber.Ctx) io.Reader {
	body := c.Request().BodyStream()
	if body == nil {
		body = http.NoBody
	}
	if !utils.IsStreamingPayload(c.Get("X-Amz-Content-Sha256")) {
		return body
	}
	length, _ := utils.ParseDecodedContentLength(c) // the decoder reports an invalid one
	return chunkedBody{io.LimitReader(body, length+length/dataPerFramingByte+maxTrailerBytes)}
}

// A chunkedBody is an aws-chunked body of limited length. It never returns io.EOF, so an upload
// can end only at its final chunk.
//
// versitygw's decoder verifies a chunk's signature when it reaches the next chunk, and takes io.EOF
// before that for success. It also buffers a trailer of any length.
type chunkedBody struct{ body io.Reader }

func (b chunkedBody) Read(p []byte) (int, error) {
	n, err := b.body.Read(p)
	switch {
	case err != io.EOF && err != io.ErrUnexpectedEOF:
		return n, err
	case n > 0:
		return n, nil
	}
	return 0, s3err.GetAPIError(s3err.ErrIncompleteBody)
}
