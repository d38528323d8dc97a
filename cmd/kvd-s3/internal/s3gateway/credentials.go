package s3gateway

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
)

const (
	tokenPrefix      = "kvd_"
	tokenSecretBytes = 32
	// jwtPrefix starts the token of a Kubernetes service account.
	jwtPrefix = "eyJ"
	// encryptedPrefix starts an access key that contains a token.
	encryptedPrefix = "KVD"
	// minGatewayKeyBytes rejects passwords, which an observer of one access key could guess offline.
	minGatewayKeyBytes = 32
)

var accessKeyEncoding = base32.StdEncoding.WithPadding(base32.NoPadding)

// Credentials are what an S3 client signs its requests with. Only SecretKey is confidential:
// AccessKey appears in every request and presigned URL.
type Credentials struct {
	AccessKey, SecretKey string
}

// openCredentials are for clients of a gateway without authentication that insist on signing.
var openCredentials = Credentials{AccessKey: "kvd", SecretKey: "kvd-no-secret"}

// A Keyring maps access keys to kvd tokens.
//
// Verifying a signature takes the secret key itself, whereas nodes store only hashes of tokens. The
// secret key is therefore a one-way function of the token, which the gateway gets in one of two
// ways: it is the gateway's own, or the access key is the token encrypted with the gateway key. A
// Keyring with neither a token nor a gateway key accepts every request.
//
// The token of a service account is replaced every few hours, so its secret key is random instead.
type Keyring struct {
	token token       // zero if there is none
	aead  cipher.AEAD // nil without a gateway key
}

// NewKeyring returns a Keyring for a token and a gateway key, either of which may be empty.
func NewKeyring(tokenText, gatewayKey string) (*Keyring, error) {
	k := &Keyring{}
	var err error
	if strings.HasPrefix(tokenText, jwtPrefix) {
		k.token = token{id: "service-account", account: true}
		_, _ = rand.Read(k.token.secret[:]) // never fails
	} else if tokenText != "" {
		k.token, err = parseToken(tokenText)
		if err != nil {
			return nil, err
		}
	}
	if gatewayKey == "" {
		return k, nil
	}
	if len(gatewayKey) < minGatewayKeyBytes {
		return nil, fmt.Errorf("the gateway key is shorter than %d bytes; create one with: openssl rand -hex 32",
			minGatewayKeyBytes)
	}
	block, err := aes.NewCipher(derive([]byte(gatewayKey), "access key"))
	if err != nil {
		return nil, err
	}
	k.aead, err = cipher.NewGCMWithRandomNonce(block)
	return k, err
}

// Open reports whether the Keyring accepts every request.
func (k *Keyring) Open() bool { return k.token == token{} && k.aead == nil }

// Random reports whether the Keyring's credentials are valid only for itself.
func (k *Keyring) Random() bool { return k.token.account }

// Reuse replaces a random secret key with that of an earlier Keyring, if it is well-formed. It must be
// called before any other use.
func (k *Keyring) Reuse(secretKey string) {
	if secret, _ := hex.DecodeString(secretKey); k.Random() && len(secret) == tokenSecretBytes {
		k.token.secret = [tokenSecretBytes]byte(secret)
	}
}

// Credentials returns credentials for the Keyring's token. If it has a gateway key, they are valid
// at every gateway with that key. It returns false if the Keyring has only a gateway key.
func (k *Keyring) Credentials() (Credentials, bool) {
	switch {
	case k.Open():
		return openCredentials, true
	case k.token == token{}:
		return Credentials{}, false
	case k.aead == nil || k.Random():
		return Credentials{AccessKey: k.token.id, SecretKey: k.token.secretKey()}, true
	}
	// The secret is encrypted in binary so that the result fits in the 128 characters that AWS allows.
	encrypted := k.aead.Seal(nil, nil, append(k.token.secret[:], k.token.id...), nil)
	return Credentials{AccessKey: encryptedPrefix +
		accessKeyEncoding.EncodeToString(encrypted), SecretKey: k.token.secretKey()}, true
}

// find returns the token and the secret key that belong to an access key.
func (k *Keyring) find(accessKey string) (t token, secretKey string, ok bool) {
	if k.Open() {
		return token{}, openCredentials.SecretKey, accessKey == openCredentials.AccessKey
	}
	if accessKey != "" && accessKey == k.token.id {
		return k.token, k.token.secretKey(), true
	}
	encoded, ok := strings.CutPrefix(accessKey, encryptedPrefix)
	encrypted, err := accessKeyEncoding.DecodeString(encoded)
	if !ok || err != nil || k.aead == nil {
		return token{}, "", false
	}
	plain, err := k.aead.Open(nil, nil, encrypted, nil)
	if err != nil || len(plain) <= tokenSecretBytes {
		return token{}, "", false
	}
	t = token{id: string(plain[tokenSecretBytes:]), secret: [tokenSecretBytes]byte(plain)}
	return t, t.secretKey(), true
}

// A token is a parsed kvd token. The zero value stands for no token.
type token struct {
	id     string
	secret [tokenSecretBytes]byte
	// account stands for the gateway's own service account, whose token the SDK reads and reloads.
	account bool
}

func parseToken(text string) (token, error) {
	rest, ok := strings.CutPrefix(text, tokenPrefix)
	id, digits, _ := strings.Cut(rest, "_")
	secret, err := hex.DecodeString(digits)
	if !ok || id == "" || err != nil || len(secret) != tokenSecretBytes {
		return token{}, errors.New("invalid token: expected kvd_ID_SECRET, as printed by kvctl token create")
	}
	return token{id: id, secret: [tokenSecretBytes]byte(secret)}, nil
}

// text returns the token in the form that client.Config takes.
func (t token) text() string {
	if t == (token{}) {
		return ""
	}
	return tokenPrefix + t.id + "_" + hex.EncodeToString(t.secret[:])
}

func (t token) secretKey() string {
	if t.account {
		return hex.EncodeToString(t.secret[:])
	}
	return hex.EncodeToString(derive(t.secret[:], "s3"))
}

// derive returns a 256-bit key for one purpose, from which secret cannot be recovered.
func derive(secret []byte, purpose string) []byte {
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(purpose))
	return mac.Sum(nil)
}

// unusedRoot takes the place of versitygw's built-in account. Nobody can know its keys.
var unusedRoot = middlewares.RootUserConfig{Access: rand.Text(), Secret: rand.Text()}

// authenticate verifies a request's signature and returns the caller's token. It also sets the
// values that versitygw's controllers expect, including the decoded body of an upload.
func (k *Keyring) authenticate(c fiber.Ctx, op *operation) (token, error) {
	accessKey, region := credentialScope(c)
	t, secretKey, known := k.find(accessKey)
	// Controllers check nothing for an administrator, which leaves authorization to the nodes.
	caller := account{Account: auth.Account{Access: accessKey, Secret: secretKey, Role: auth.RoleAdmin}, known: known}
	utils.ContextKeyRegion.Set(c, region)
	utils.ContextKeyAccount.Set(c, caller.Account)
	utils.ContextKeyIsRoot.Set(c, false)
	utils.ContextKeyParsedAcl.Set(c, auth.ACL{})
	if op.upload {
		utils.ContextKeyBodyReader.Set(c, encodedBody(c))
	}

	var err error
	switch {
	case k.Open() && !known:
		err = decodeUnverified(c, op)
	case utils.IsPresignedURLAuth(c):
		err = middlewares.VerifyPresignedV4Signature(unusedRoot, caller, region, op.upload)(c)
	case c.Get("Authorization") != "":
		err = middlewares.VerifyV4Signature(unusedRoot, caller, region, op.upload, c.Method() != fiber.MethodHead, false)(c)
	default:
		err = s3err.GetAPIError(s3err.ErrAccessDenied)
	}
	return t, err
}

// credentialScope returns the access key and the region that a request claims to be signed for.
// versitygw parses the request again, strictly.
func credentialScope(c fiber.Ctx) (accessKey, region string) {
	_, credential, _ := strings.Cut(c.Get("Authorization"), "Credential=")
	if utils.IsPresignedURLAuth(c) {
		credential = c.Query("X-Amz-Credential")
	}
	fields := strings.SplitN(credential, "/", 4) // key, date, region and the rest
	if len(fields) < 4 {
		return "", Region
	}
	return fields[0], fields[2]
}

// An account is an auth.IAMService that knows at most one account. Verification therefore succeeds
// only for the access key that the request's token came from.
type account struct {
	auth.IAMService // nil: verification calls only GetUserAccount
	auth.Account
	known bool
}

func (a account) GetUserAccount(accessKey string) (auth.Account, error) {
	if !a.known || accessKey != a.Access {
		return auth.Account{}, auth.ErrNoSuchUser
	}
	return a.Account, nil
}

// decodeUnverified prepares the body of an upload whose signature, if any, is not checked. This
// lets a job keep whatever AWS credentials it has when the gateway needs none.
func decodeUnverified(c fiber.Ctx, op *operation) error {
	if !op.upload {
		return nil
	}
	body := utils.ContextKeyBodyReader.Get(c).(io.Reader)
	payload := c.Get("X-Amz-Content-Sha256")
	var err error
	switch {
	case utils.IsUnsignedStreamingPayload(payload):
		body, err = decodeChunks(c, body)
	case utils.IsStreamingPayload(payload):
		err = apiError(http.StatusForbidden, "InvalidAccessKeyId",
			"Signed chunks require the credentials that kvd-s3 printed.")
	case c.Get("Content-Length") == "":
		err = s3err.GetAPIError(s3err.ErrMissingContentLength)
	case !utils.IsUnsignedPaylod(payload):
		body, err = utils.NewHashReader(body, payload, utils.HashTypeSha256Hex)
	}
	utils.ContextKeyBodyReader.Set(c, body)
	return err
}

func decodeChunks(c fiber.Ctx, body io.Reader) (io.Reader, error) {
	length, err := utils.ParseDecodedContentLength(c)
	if err != nil {
		return nil, err
	}
	trailer, err := utils.ExtractChecksumType(c)
	if err != nil {
		return nil, err
	}
	return utils.NewUnsignedChunkReader(body, trailer, length)
}
