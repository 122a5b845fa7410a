package store

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
)

// Enough for each caller to keep its connection.
const idleConnectionsMax = 1024

// An object is one of JSON. Its byte slices are sent as Base64.
type object map[string]any

// An api is the HTTP API of one server.
type api struct {
	url    string
	client *http.Client
}

// ConnectHTTP returns the HTTP API of one server of "evenkeel" or "etcd".
func ConnectHTTP(system, address string) (Store, error) {
	a := api{"http://" + address, &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: idleConnectionsMax}}}
	switch system {
	case "evenkeel":
		return evenkeelAPI{a}, nil
	case "etcd":
		return newEtcdAPI(a), nil
	}
	return nil, fmt.Errorf("%q: give evenkeel or etcd", system)
}

// call fails unless the status is one of success.
func (a api) call(ctx context.Context, method, path string, header http.Header, body []byte) (http.Header, []byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, a.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	if header != nil {
		request.Header = header
	}
	response, err := a.client.Do(request)
	if err != nil {
		return nil, nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %s", method, path, response.Status, body)
	}
	return response.Header, body, err
}

// post sends JSON, and decodes the response unless that is nil.
func (a api) post(ctx context.Context, path string, request object, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	_, body, err = a.call(ctx, http.MethodPost, path, http.Header{"Content-Type": {"application/json"}}, body)
	if err != nil || response == nil {
		return err
	}
	return json.Unmarshal(body, response)
}
