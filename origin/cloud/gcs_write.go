package cloud

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/kvd-io/kvd/origin"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// gcsResource describes an object to be written.
type gcsResource struct {
	Name   string `json:"name,omitempty"`
	CRC32C string `json:"crc32c,omitempty"`
	gcsAttributes
	kmsKey string
}

// ifGeneration returns the condition of w: that the key has a version, or is absent if that is empty.
func ifGeneration(w origin.Write) url.Values {
	if w.Unconditional {
		return url.Values{}
	}
	return url.Values{"ifGenerationMatch": {cmp.Or(w.Replaces, "0")}}
}

// post sends a request that creates an object, and returns its generation.
func (b *gcsBucket) post(ctx context.Context, address, contentType string, body io.Reader, size int64) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, address, body)
	if err != nil {
		return "", transportError(err)
	}
	req.ContentLength = size
	req.Header.Set("Content-Type", contentType)
	resp, err := b.send(req)
	if err != nil {
		return "", err
	}
	defer discard(resp.Body)
	var created gcsObject
	if err := json.NewDecoder(resp.Body).Decode(&created); err != nil {
		return "", transportError(err)
	}
	if created.Generation == "" {
		return "", malformed("the response does not confirm the write")
	}
	return created.Generation.String(), nil
}

// insert writes an object with its attributes in one request.
func (b *gcsBucket) insert(
	ctx context.Context, obj gcsResource, query url.Values, data *origin.Payload,
) (string, error) {
	sum, err := data.Checksum(castagnoli)
	if err != nil {
		return "", err
	}
	obj.CRC32C = encodeChecksum(sum)
	resource, err := json.Marshal(obj)
	if err != nil {
		return "", err
	}
	boundary := rand.Text()
	head := fmt.Sprintf(
		"--%s\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n%s\r\n--%[1]s\r\nContent-Type: %[3]s\r\n\r\n",
		boundary, resource, cmp.Or(obj.ContentType, "application/octet-stream"))
	tail := "\r\n--" + boundary + "--\r\n"
	body := io.MultiReader(strings.NewReader(head), data.Open(), strings.NewReader(tail))
	query.Set("uploadType", "multipart")
	return b.post(ctx, b.uploads+"?"+obj.encode(query), "multipart/related; boundary="+boundary, body,
		int64(len(head)+len(tail))+data.Size())
}

func (b *gcsBucket) put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	return b.insert(ctx, resourceOf(w), ifGeneration(w), data)
}

func (b *gcsBucket) delete(ctx context.Context, w origin.Write) error {
	return b.sendDelete(ctx, w.Key, ifGeneration(w))
}

func (b *gcsBucket) sendDelete(ctx context.Context, key string, query url.Values) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodDelete, b.address(key)+"?"+query.Encode(), nil)
	if err != nil {
		return transportError(err)
	}
	resp, err := b.send(req)
	if err != nil {
		return err
	}
	discard(resp.Body)
	// A proxy's page is not JSON, which emulators send.
	isJSON := strings.HasPrefix(resp.Header.Get("Content-Type"), "application/json")
	if resp.StatusCode != http.StatusNoContent && resp.ContentLength != 0 && !isJSON {
		return malformed("the response does not confirm the deletion")
	}
	return nil
}
