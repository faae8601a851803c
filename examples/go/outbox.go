// The application, which is the same with and without lockd.

package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"time"
)

func enqueue(ctx context.Context, db *sql.DB, url string) error {
	_, err := db.ExecContext(ctx, "INSERT INTO webhooks (url) VALUES ($1)", url)
	return err
}

// drain commits after each webhook, so that a crash repeats at most one.
func drain(ctx context.Context, db *sql.DB) error {
	const next = "SELECT id, url FROM webhooks WHERE result IS NULL ORDER BY id LIMIT 1"
	const record = "UPDATE webhooks SET result = $1 WHERE id = $2"
	for {
		var id int64
		var url string
		if err := db.QueryRowContext(ctx, next).Scan(&id, &url); errors.Is(err, sql.ErrNoRows) {
			return nil
		} else if err != nil {
			return err
		}
		result := deliver(url)
		if _, err := db.ExecContext(ctx, record, result, id); err != nil {
			return err
		}
		fmt.Println(url, result)
	}
}

func deliver(url string) (result string) {
	response, err := (&http.Client{Timeout: time.Minute}).Post(url, "text/plain", nil)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	return response.Status
}
