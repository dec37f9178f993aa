-- What applications' tables have and pgbench's lack: sequences, foreign keys, checks, triggers, more indexes.
CREATE TABLE customers (
    id bigserial PRIMARY KEY,
    login text NOT NULL UNIQUE,
    spent bigint NOT NULL DEFAULT 0 CHECK (spent >= 0),
    updated_at timestamptz
);
CREATE TABLE orders (id bigserial PRIMARY KEY, customer_id bigint NOT NULL REFERENCES customers);
CREATE INDEX ON orders (customer_id);
CREATE TABLE items (
    id bigserial PRIMARY KEY,
    order_id bigint NOT NULL REFERENCES orders,
    price int CHECK (price > 0)
);
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN NEW.updated_at := now(); RETURN NEW; END';
CREATE TRIGGER touch BEFORE UPDATE ON customers FOR EACH ROW EXECUTE FUNCTION touch();

INSERT INTO customers (login) SELECT 'user' || n FROM generate_series(1, 20000) n;
INSERT INTO orders (customer_id) SELECT id FROM customers;
