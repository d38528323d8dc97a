package cloud

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/storage/origin"
)

// The multipart uploads of GCS cannot be conditional, so an upload is a set of temporary objects that
// are composed into the final one. Its ID is their common prefix, and a part's tag is the name of its
// object under that prefix.

const (
	maxComposeSources = 32
	deleteConcurrency = 16
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// gcsResource describes an object to be written.
type gcsResource struct {
	Name   string `json:"name,omitempty"`
	CRC32C string `json:"crc32c,omitempty"`
	gcsAttributes
	kmsKey string
}

// gcsSource is an object to be composed. Without a generation, it is the current one.
type gcsSource struct {
	Name       string `json:"name"`
	Generation string `json:"generation,omitempty"`
}

// ifGeneration returns the condition that an object has a version, or is absent if that is empty.
func ifGeneration(version string) url.Values {
	return url.Values{"ifGenerationMatch": {cmp.Or(version, "0")}}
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
	obj.CRC32C = encodeChecksum(data.Checksum(castagnoli))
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

// compose writes the concatenation of at most maxComposeSources objects.
func (b *gcsBucket) compose(
	ctx context.Context, obj gcsResource, query url.Values, sources []gcsSource,
) (string, error) {
	body, err := json.Marshal(map[string]any{"destination": obj, "sourceObjects": sources})
	if err != nil {
		return "", err
	}
	return b.post(ctx, b.address(obj.Name)+"/compose?"+obj.encode(query),
		"application/json", bytes.NewReader(body), int64(len(body)))
}

func (b *gcsBucket) put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	return b.insert(ctx, resourceOf(w), ifGeneration(w.Replaces), data)
}

func (b *gcsBucket) delete(ctx context.Context, key, version string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodDelete, b.address(key)+"?"+ifGeneration(version).Encode(), nil)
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

func (*gcsBucket) createUpload(_ context.Context, _ origin.Write, uploadDir string) (string, error) {
	return uploadDir + rand.Text() + "/", nil
}

func (b *gcsBucket) putPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (string, error) {
	name := fmt.Sprint("part-", p.Number)
	_, err := b.insert(ctx, gcsResource{Name: u.ID + name}, url.Values{}, data)
	return name, err
}

// copyParts composes one part from the source, which moves no data.
func (b *gcsBucket) copyParts(
	ctx context.Context, u origin.Upload, source origin.Object, _ func(),
) ([]origin.Part, error) {
	const name = "copy"
	_, err := b.compose(ctx, gcsResource{Name: u.ID + name}, url.Values{}, []gcsSource{{source.Key, source.Version}})
	return []origin.Part{{Number: 1, Tag: name}}, err
}

func (b *gcsBucket) complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (string, error) {
	sources := make([]gcsSource, len(parts))
	for i, p := range parts {
		sources[i].Name = u.ID + p.Tag
	}
	for level := 0; len(sources) > maxComposeSources; level++ {
		var composed []gcsSource
		for group := range slices.Chunk(sources, maxComposeSources) {
			name := fmt.Sprintf("%sgroup-%d-%d", u.ID, level, len(composed))
			if _, err := b.compose(ctx, gcsResource{Name: name}, url.Values{}, group); err != nil {
				return "", origin.Answered(uploadError(err))
			}
			composed = append(composed, gcsSource{Name: name})
		}
		sources = composed
	}
	version, err := b.compose(ctx, resourceOf(w), ifGeneration(w.Replaces), sources)
	if err != nil {
		return "", uploadError(err)
	}
	// While the parts exist, a delayed request could compose them again. The caller must return to them.
	if err := b.abort(ctx, u); err != nil {
		return "", fmt.Errorf("%w: remove the parts: %v", origin.ErrUnavailable, err)
	}
	return version, nil
}

func (b *gcsBucket) abort(ctx context.Context, u origin.Upload) error {
	if !strings.Contains(u.ID, origin.UploadDir+"/") {
		return origin.ErrNoUpload // never delete under another prefix
	}
	token := ""
	for {
		parts, next, err := b.list(ctx, origin.Query{Prefix: u.ID}, token, listPageSize)
		if err != nil {
			return err
		}
		var group errgroup.Group
		group.SetLimit(deleteConcurrency)
		for _, obj := range parts {
			if !strings.HasPrefix(obj.Key, u.ID) {
				continue
			}
			group.Go(func() error {
				err := b.delete(ctx, obj.Key, obj.Version)
				if errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrChanged) {
					return nil
				}
				return err
			})
		}
		if err := group.Wait(); err != nil || next == "" {
			return err
		}
		token = next
	}
}
