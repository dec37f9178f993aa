\set n random(1, 20000)
SELECT id AS customer FROM customers WHERE login = 'user' || :n::text \gset
SELECT count(*) FROM orders WHERE customer_id = :customer;
BEGIN;
INSERT INTO orders (customer_id) VALUES (:customer) RETURNING id AS placed \gset
INSERT INTO items (order_id, price) VALUES (:placed, 10);
UPDATE customers SET spent = spent + 10 WHERE id = :customer;
COMMIT;
