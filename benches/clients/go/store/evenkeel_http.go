package store

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
)

type evenkeelAPI struct{ api }

func (s evenkeelAPI) Put(ctx context.Context, key string, value []byte) error {
	_, _, err := s.call(ctx, http.MethodPut, "/v2/records/"+key, nil, value)
	return err
}

func (s evenkeelAPI) Get(ctx context.Context, key string) error {
	_, _, err := s.call(ctx, http.MethodGet, "/v2/records/"+key, nil, nil)
	return err
}

func (s evenkeelAPI) Swap(ctx context.Context, key string, value []byte) error {
	header, _, err := s.call(ctx, http.MethodGet, "/v2/records/"+key, nil, nil)
	if err == nil {
		_, _, err = s.call(ctx, http.MethodPut, "/v2/records/"+key, http.Header{"If-Match": {header.Get("ETag")}}, value)
	}
	return err
}

func (s evenkeelAPI) Batch(ctx context.Context, keys []string, value []byte) error {
	var puts []object
	for _, key := range keys {
		puts = append(puts, object{"put": object{"key": key, "valueBase64": value}})
	}
	return s.post(ctx, "/v2/batch", object{"operations": puts}, nil)
}

func (s evenkeelAPI) Count(ctx context.Context, prefix string) (int, error) {
	query := url.Values{"prefix": {prefix}}
	for found := 0; ; {
		_, body, err := s.call(ctx, http.MethodGet, "/v2/records?"+query.Encode(), nil, nil)
		if err != nil {
			return 0, err
		}
		var page struct {
			Records       []struct{ ValueBase64 []byte }
			NextPageToken string
		}
		err = json.Unmarshal(body, &page)
		found += len(page.Records)
		if err != nil || page.NextPageToken == "" {
			return found, err
		}
		query.Set("pageToken", page.NextPageToken)
	}
}

func (s evenkeelAPI) Lock(ctx context.Context, key string) error {
	var campaign struct {
		Elected  bool
		Revision string
	}
	if err := s.post(ctx, "/v2/elections/campaign", object{"key": key, "value": "", "ttlMs": TTL.Milliseconds()}, &campaign); err != nil {
		return err
	}
	if !campaign.Elected {
		return fmt.Errorf("%s is held", key)
	}
	return s.post(ctx, "/v2/elections/resign", object{"key": key, "revision": campaign.Revision}, nil)
}

func (s evenkeelAPI) Session(ctx context.Context, key string, value []byte) error {
	_, body, err := s.call(ctx, http.MethodPut, fmt.Sprintf("/v2/records/%s?ttlMs=%d", key, TTL.Milliseconds()), nil, value)
	if err != nil {
		return err
	}
	var written struct{ Revision string }
	if err := json.Unmarshal(body, &written); err != nil {
		return err
	}
	return s.post(ctx, "/v2/sessions/release", object{"records": []object{{"key": key, "revision": written.Revision}}}, nil)
}
