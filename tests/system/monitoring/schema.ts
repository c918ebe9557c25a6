// The type of a dashboard's file. Grafana's own type leaves the parts of plugins open, so this one adds those that are in use.

import type * as grafana from '@grafana/schema';

/** The JSON form of a type, in which a member of an enum is its text. */
type Json<T> = T extends string ? `${T}` : T extends object ? { [Key in keyof T]: Json<T[Key]> } : T;

type Query = grafana.DataQuery & { expr: string; legendFormat?: string; instant?: boolean; format?: 'table' };

type Annotation = grafana.AnnotationQuery & { expr: string; step: string; titleFormat: string; textFormat: string };

type ColorOverride = {
  matcher: { id: 'byName'; options: string };
  properties: [{ id: 'color'; value: grafana.FieldColor }];
};

type Panel = Omit<grafana.Panel, 'type' | 'fieldConfig' | 'options' | 'targets'> & {
  type: 'stat' | 'table' | 'timeseries';
  fieldConfig: {
    defaults: Omit<grafana.FieldConfig, 'custom'> & { custom?: grafana.GraphFieldConfig };
    // Grafana 12 fails without this list.
    overrides: ColorOverride[];
  };
  options: Record<string, never>;
  targets: Query[];
};

export type Dashboard = Json<
  Omit<grafana.Dashboard, 'annotations' | 'panels'> & { annotations: { list: Annotation[] }; panels: Panel[] }
>;
