/** The lowest supported version of each library, with the types of the newest. */

import { createRequire } from 'node:module';

const load = createRequire(import.meta.url);

export const lowest = {
  pg: load('pg-lowest') as typeof import('pg'),
  mysql: load('mysql2-lowest/promise') as typeof import('mysql2/promise'),
  knex: load('knex-lowest') as typeof import('knex').default,
  postgres: load('postgres-lowest') as typeof import('postgres3'),
  drizzle: load('drizzle-orm-lowest/node-postgres')
    .drizzle as typeof import('drizzle-orm/node-postgres').drizzle,
  Redis: load('ioredis-lowest') as typeof import('ioredis').Redis,
  redis: load('redis-lowest') as typeof import('redis'),
};
